# refused: otlp.headersSecret requires both name and keys
publicUrl: https://gateway.example.com
otlp: {endpoint: "https://collector:4317", headersSecret: {name: collector}}
