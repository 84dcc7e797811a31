# Scrapes three nodes and a gateway on one machine. The alerts and the dashboard use these job names.
global:
  scrape_interval: 15s
  evaluation_interval: 15s
rule_files:
  - alerts.yaml
scrape_configs:
  - job_name: kvstore
    # With authentication on, give the token of a user with the grant `metrics`:
    # authorization:
    #   credentials_file: /etc/prometheus/kvstore.token
    # With TLS:
    # scheme: https
    # tls_config:
    #   ca_file: /etc/prometheus/kvstore-ca.crt
    static_configs:
      - targets: ["127.0.0.1:7401", "127.0.0.1:7402", "127.0.0.1:7403"]
  - job_name: kvgateway
    static_configs:
      - targets: ["127.0.0.1:8081"]
