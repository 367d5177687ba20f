# refused: config.acme requires callers.host
publicUrl: https://gateway.example.com
config: {acme: {enabled: true}}
