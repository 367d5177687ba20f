# refused: otlp
publicUrl: https://gateway.example.com
otlp: {endpoint: "http://collector:4318/v1/traces"}
