# refused: replicas must be 0 or 1 with store.type=sqlite
publicUrl: https://gateway.example.com
replicas: 2
