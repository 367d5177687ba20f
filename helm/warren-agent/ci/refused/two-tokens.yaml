# refused: set only one of token.value and token.secret
gateways: [https://gateway.example.com]
token: {value: eyJh.eyJz.c2ln, secret: warren-token}
config: {egress: {allow: ["db.corp:5432"]}}
