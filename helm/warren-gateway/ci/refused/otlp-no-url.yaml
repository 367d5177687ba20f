# refused: otlp.caSecret and otlp.headersSecret need otlp.endpoint
publicUrl: https://gateway.example.com
otlp: {headersSecret: {name: collector, keys: {authorization: token}}}
