# refused: otlp.headersSecret requires both name and keys
gateways: [https://gateway.example.com]
otlp: {endpoint: "https://collector:4317", headersSecret: {name: collector}}
config: {egress: {allow: ["db.corp:5432"]}}
