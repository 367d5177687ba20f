# refused: callers.firstPort to callers.lastPort includes port 8443, which is reserved for agents
publicUrl: https://gateway.example.com
callers: {firstPort: 8000, lastPort: 9000}
