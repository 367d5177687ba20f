# refused: callers.firstPort must not exceed callers.lastPort
publicUrl: https://gateway.example.com
callers: {firstPort: 30000, lastPort: 20000}
