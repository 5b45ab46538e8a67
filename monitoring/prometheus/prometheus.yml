# Scrapes every process of a Hearth cluster. See docs/guides/monitoring.md.
rule_files:
  - hearth-alerts.yml

scrape_configs:
  - job_name: hearth
    scrape_interval: 30s
    # The health check waits for machines that do not respond.
    scrape_timeout: 29s
    honor_labels: true
    authorization: &authorization
      # The service discovery of Prometheus 2.42 has no default type.
      type: Bearer
      credentials_file: hearth.key
    tls_config: &tls
      ca_file: hearth-ca.crt
    http_sd_configs:
      # Repeat this entry for each control-plane node.
      - url: https://127.0.0.1:8450/v1/monitoring/targets
        authorization: *authorization
        tls_config: *tls
