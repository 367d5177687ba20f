# without: OTEL_EXPORTER_OTLP_ENDPOINT
# without: /etc/warren/otlp
gateways: [https://gateway.example.com]
replicas: 1
networkPolicy: {enabled: false}
podDisruptionBudget: {enabled: false}
serviceAccount: {create: false}
affinity: {podAntiAffinity: {}}
fullnameOverride: a-name-that-is-so-long-that-names-made-of-it-would-not-fit
config: {egress: {allow: ["db.corp:5432"]}}
