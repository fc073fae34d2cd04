# `front` calls `back` by its virtual IP, through transparent sidecars. Host port 8081 reaches `front` directly, bypassing the mesh.
#
# Everything runs with raw_exec, from /usr/bin/python3 and `envoy` in PATH. Envoy then runs as root. Its traffic is distinguished
# from the application's by user ID. The application's user must be able to access Nomad's data_dir.
# With Docker, leave out `uid`, `user` and the `sidecar_task` blocks.

locals {
  envoy = ["-c", "$${NOMAD_SECRETS_DIR}/envoy_bootstrap.json", "--disable-hot-restart", "--concurrency", "1"]

  # Responds with its argument, or with the response from that URL.
  app = <<-END
    import http.server, sys, urllib.request

    class Handler(http.server.BaseHTTPRequestHandler):
        def do_GET(self):
            text = sys.argv[1]
            body = urllib.request.urlopen(text, timeout=5).read() if "://" in text else text.encode()
            self.send_response(200)
            self.send_header("Content-Length", str(len(body)))
            self.end_headers()
            self.wfile.write(body)

    http.server.ThreadingHTTPServer(("0.0.0.0", 9001), Handler).serve_forever()
  END
}

job "transparent" {
  group "back" {
    network {
      mode = "bridge"
    }
    service {
      name = "back"
      port = 9001
      connect {
        sidecar_service {
          proxy {
            transparent_proxy {
              uid = "0"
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
      user   = "nobody"
      config {
        command = "/usr/bin/python3"
        args    = ["-c", local.app, "back"]
      }
    }
  }

  group "front" {
    network {
      mode = "bridge"
      port "http" {
        static = 8081
        to     = 9001
      }
    }
    service {
      name = "front"
      connect {
        sidecar_service {
          proxy {
            transparent_proxy {
              uid                   = "0"
              exclude_inbound_ports = ["http"]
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
      user   = "nobody"
      config {
        command = "/usr/bin/python3"
        args    = ["-c", local.app, "http://back.virtual.consul/"]
      }
    }
  }
}
