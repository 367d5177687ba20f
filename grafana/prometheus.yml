# Example Prometheus config. List every gateway, not their load balancer.
global:
  scrape_interval: 15s
  evaluation_interval: 15s

rule_files: [alerts/warren.yml]

alerting:
  alertmanagers:
    - static_configs: [{targets: ["127.0.0.1:9093"]}]

scrape_configs:
  - job_name: warren
    static_configs: [{targets: ["127.0.0.1:9190"]}]
