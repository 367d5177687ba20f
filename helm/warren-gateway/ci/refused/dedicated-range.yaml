# refused: callers.lastDedicatedPort overlaps 29000-30000
publicUrl: https://gateway.example.com
callers: {firstPort: 29000, lastPort: 30000}
