# refused: set only one of ca.pem
gateways: [https://gateway.example.com]
ca: {configMap: a, secret: b}
config: {egress: {allow: ["db.corp:5432"]}}
