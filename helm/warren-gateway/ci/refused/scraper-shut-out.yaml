# refused: metrics.serviceMonitor requires networkPolicy.monitoring
publicUrl: https://gateway.example.com
metrics: {serviceMonitor: {enabled: true}}
