# refused: db uses targetPort 9100, which is reserved for metrics
publicUrl: https://gateway.example.com
callers: {services: [{name: db, port: 5432, targetPort: 9100}]}
