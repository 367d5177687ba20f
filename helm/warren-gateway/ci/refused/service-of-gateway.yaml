# refused: a Service named release-warren-gateway already exists
publicUrl: https://gateway.example.com
callers: {services: [{name: release-warren-gateway, port: 5432, targetPort: 15432}]}
