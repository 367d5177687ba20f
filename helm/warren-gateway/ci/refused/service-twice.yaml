# refused: a Service named db already exists
publicUrl: https://gateway.example.com
callers: {services: [{name: db, port: 5432, targetPort: 15432}, {name: db, port: 5433, targetPort: 15433}]}
