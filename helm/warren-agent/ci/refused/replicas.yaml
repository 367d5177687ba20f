# refused: replicas
gateways: [https://gateway.example.com]
replicas: three
config: {egress: {allow: ["db.corp:5432"]}}
