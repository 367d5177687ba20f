# refused: otlp
gateways: [https://gateway.example.com]
otlp: {endpoint: "https://collector:4317", headersSecret: {name: collector, keys: {Authorization: token}}}
config: {egress: {allow: ["db.corp:5432"]}}
