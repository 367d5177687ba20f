# refused: metrics.serviceMonitor requires networkPolicy.monitoring
gateways: [https://gateway.example.com]
metrics: {serviceMonitor: {enabled: true}}
config: {egress: {allow: ["db.corp:5432"]}}
