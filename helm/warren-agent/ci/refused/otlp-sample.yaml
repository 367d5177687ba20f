# refused: otlp
gateways: [https://gateway.example.com]
otlp: {endpoint: "http://collector:4317", sampleRatio: 5}
config: {egress: {allow: ["db.corp:5432"]}}
