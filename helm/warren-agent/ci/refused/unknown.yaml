# refused: gateway
gateway: https://gateway.example.com
gateways: [https://gateway.example.com]
config: {egress: {allow: ["db.corp:5432"]}}
