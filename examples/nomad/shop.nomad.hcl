# ingress gateway `edge` -> `web` -> `api`, and `web` -> terminating gateway `egress` -> `billing`
#
# Everything runs with raw_exec, from `python3` and `envoy` in PATH. With Docker, leave out the `sidecar_task` blocks.

locals {
  envoy = ["-c", "$${NOMAD_SECRETS_DIR}/envoy_bootstrap.json", "--disable-hot-restart", "--concurrency", "1"]

  # Responds with its arguments, replacing each URL with the response from that URL.
  app = <<-END
    import http.server, sys, urllib.request

    def word(text):
        return urllib.request.urlopen(text, timeout=10).read() if "://" in text else text.encode()

    class Handler(http.server.BaseHTTPRequestHandler):
        def do_GET(self):
            body = b"ok" if self.path == "/health" else b" ".join(map(word, sys.argv[1:]))
            self.send_response(200)
            self.send_header("Content-Length", str(len(body)))
            self.end_headers()
            self.wfile.write(body)

    http.server.ThreadingHTTPServer(("127.0.0.1", 9001), Handler).serve_forever()
  END
}

job "shop" {
  group "api" {
    network {
      mode = "bridge"
    }
    service {
      name = "api"
      port = 9001
      check {
        type     = "http"
        path     = "/health"
        expose   = true
        interval = "2s"
        timeout  = "2s"
      }
      connect {
        sidecar_service {}
        sidecar_task {
          driver = "raw_exec"
          config {
            work_dir = "${NOMAD_ALLOC_DIR}/.."
            command  = "envoy"
            args     = local.envoy
          }
        }
      }
    }
    task "app" {
      driver = "raw_exec"
      config {
        command = "python3"
        args    = ["-c", local.app, "api"]
      }
    }
  }

  group "web" {
    network {
      mode = "bridge"
    }
    service {
      name = "web"
      port = 9001
      connect {
        sidecar_service {
          proxy {
            upstreams {
              destination_name = "api"
              local_bind_port  = 9191
            }
            upstreams {
              destination_name = "billing"
              local_bind_port  = 9192
            }
          }
        }
        sidecar_task {
          driver = "raw_exec"
          config {
            work_dir = "${NOMAD_ALLOC_DIR}/.."
            command  = "envoy"
            args     = local.envoy
          }
        }
      }
    }
    task "app" {
      driver = "raw_exec"
      config {
        command = "python3"
        args    = ["-c", local.app, "http://127.0.0.1:9191/", "http://127.0.0.1:9192/"]
      }
    }
  }

  group "edge" {
    network {
      mode = "bridge"
      port "http" {
        static = 8080
        to     = 8080
      }
    }
    service {
      name = "edge"
      port = "http"
      connect {
        gateway {
          ingress {
            listener {
              port     = 8080
              protocol = "http"
              service {
                name  = "web"
                hosts = ["web.ingress.consul"]
              }
            }
          }
        }
        sidecar_task {
          driver = "raw_exec"
          config {
            work_dir = "${NOMAD_ALLOC_DIR}/.."
            command  = "envoy"
            args     = local.envoy
          }
        }
      }
    }
  }

  group "egress" {
    network {
      mode = "bridge"
    }
    service {
      name = "egress"
      connect {
        gateway {
          terminating {
            service {
              name = "billing"
            }
          }
        }
        sidecar_task {
          driver = "raw_exec"
          config {
            work_dir = "${NOMAD_ALLOC_DIR}/.."
            command  = "envoy"
            args     = local.envoy
          }
        }
      }
    }
  }
}
