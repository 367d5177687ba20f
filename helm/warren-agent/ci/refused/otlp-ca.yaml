# refused: otlp.caSecret needs an otlp.endpoint with https://
gateways: [https://gateway.example.com]
otlp: {endpoint: "http://collector:4317", caSecret: {name: collector-ca}}
