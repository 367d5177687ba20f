# refused: otlp.caSecret and otlp.headersSecret require otlp.endpoint
publicUrl: https://gateway.example.com
otlp: {headersSecret: {name: collector}}
