# A mesh gateway at port 8443 of the host, and the service `stock`, which other sites call through it.
#
# Everything runs with raw_exec, from `python3` and `envoy` in PATH. With Docker, leave out the `sidecar_task` blocks.

locals {
  envoy = ["-c", "$${NOMAD_SECRETS_DIR}/envoy_bootstrap.json", "--disable-hot-restart", "--concurrency", "1"]
}

job "gateway" {
  group "gateway" {
    network {
      mode = "bridge"
      port "wan" {
        static = 8443
        to     = 8443
      }
    }
    service {
      name = "mesh-gateway"
      port = "wan"
      connect {
        gateway {
          mesh {}
        }
        sidecar_task {
          driver = "raw_exec"
          config {
            work_dir = "${NOMAD_ALLOC_DIR}/.."
            command  = "envoy"
            args     = concat(local.envoy, ["--drain-time-s", "30"]) # how long a former peer keeps its connections
          }
        }
      }
    }
  }

  group "stock" {
    network {
      mode = "bridge"
    }
    service {
      name = "stock"
      port = 9001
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
        args    = ["-m", "http.server", "--bind", "127.0.0.1", "--directory", "${NOMAD_TASK_DIR}", "9001"]
      }
      template {
        data        = "stock"
        destination = "local/index.html"
      }
    }
  }
}
