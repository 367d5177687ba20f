# refused: otlp.caSecret and otlp.headersSecret require otlp.endpoint
gateways: [https://gateway.example.com]
otlp: {headersSecret: {name: collector}}
config: {egress: {allow: ["db.corp:5432"]}}
