# refused: otlp.caSecret requires an https:// otlp.endpoint
gateways: [https://gateway.example.com]
otlp: {endpoint: "http://collector:4317", caSecret: {name: collector-ca}}
config: {egress: {allow: ["db.corp:5432"]}}
