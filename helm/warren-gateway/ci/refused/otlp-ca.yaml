# refused: otlp.caSecret requires an https:// otlp.endpoint
publicUrl: https://gateway.example.com
otlp: {endpoint: "http://collector:4317", caSecret: {name: collector-ca}}
