# refused: drainTimeoutSeconds
publicUrl: https://gateway.example.com
drainTimeoutSeconds: 30s
