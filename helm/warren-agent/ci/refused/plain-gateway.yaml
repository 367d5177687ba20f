# refused: gateways
gateways: [http://gateway.example.com]
config: {egress: {allow: ["db.corp:5432"]}}
