# refused: all 3 replicas to be evicted at once
publicUrl: https://gateway.example.com
store: {type: postgres, postgres: {url: "postgres://warren@db/warren"}}
operatorKey: {secret: warren-operator-key}
replicas: 3
podDisruptionBudget: {maxUnavailable: 3}
