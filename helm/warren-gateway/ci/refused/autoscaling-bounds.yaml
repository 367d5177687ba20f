# refused: autoscaling.minReplicas must not exceed autoscaling.maxReplicas
publicUrl: https://gateway.example.com
store: {type: postgres, postgres: {url: "postgres://warren@db/warren"}}
operatorKey: {secret: warren-operator-key}
autoscaling: {enabled: true, minReplicas: 5, maxReplicas: 3}
