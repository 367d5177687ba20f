# Example Prometheus config for one gateway and three agents. Job names must contain `warren`. The dashboards and alert rules
# need no target labels other than job and instance.
global:
  scrape_interval: 15s
  evaluation_interval: 15s

rule_files: [alerts/*.yml]

scrape_configs:
  - job_name: warren-gateway
    static_configs:
      - targets: [gateway.example.com:9100]

  - job_name: warren-agent
    static_configs:
      - targets: [agent-1.site:9100, agent-2.site:9100, agent-3.site:9100]
