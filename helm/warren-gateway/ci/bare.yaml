# without: OTEL_EXPORTER_OTLP_ENDPOINT
# without: /etc/warren/otlp
publicUrl: https://gateway.example.com
persistence: {existingClaim: kept, keep: false}
operatorKey: {secret: warren-operator-key}
service: {type: ClusterIP}
networkPolicy: {enabled: false}
serviceAccount: {create: false}
fullnameOverride: a-name-that-is-so-long-that-names-made-of-it-would-not-fit-an
