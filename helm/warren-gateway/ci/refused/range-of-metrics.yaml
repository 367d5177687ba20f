# refused: callers.firstPort to callers.lastPort includes port 9100, which is reserved for metrics
publicUrl: https://gateway.example.com
callers: {firstPort: 9100, lastPort: 9200}
