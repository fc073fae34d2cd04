# Configuration for Prometheus on a machine that runs a client agent.
# See docs/guides/monitoring.md for how to prepare the servers and fill in the token.
global:
  scrape_interval: 15s
  evaluation_interval: 15s
rule_files: [alerts.yml]
scrape_configs:
  - job_name: consul
    metrics_path: /v1/agent/metrics
    params: {format: [prometheus]}
    bearer_token: TOKEN
    scheme: https
    tls_config:
      ca_file: /var/lib/pyconsul-ca/ca.pem
      # Every server certificate includes this name. Client certificates do not.
      server_name: server.dc1.consul
    consul_sd_configs:
      - server: 127.0.0.1:8500
        token: TOKEN
        services: [consul]
    relabel_configs:
      # The catalog lists the servers with port 8300, but their metrics are on the HTTPS port.
      - source_labels: [__meta_consul_address]
        replacement: $1:8501
        target_label: __address__
      - source_labels: [__meta_consul_node]
        target_label: instance
