# Scrapes the nodes of deploy/compose.yaml. docs/metrics.md shows how to scrape with a login and TLS.
global:
  # Grafana's data source has the same interval.
  scrape_interval: 5s
  evaluation_interval: 5s

rule_files: [rules.yml]

scrape_configs:
  - job_name: quorate
    static_configs:
      - targets: ["quorate-1:7480", "quorate-2:7480", "quorate-3:7480"]
