# refused: value
gateways: [https://gateway.example.com]
token: {value: "@site-1.jwt"}
config: {egress: {allow: ["db.corp:5432"]}}
