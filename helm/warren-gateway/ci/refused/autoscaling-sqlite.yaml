# refused: autoscaling requires store.type=postgres
publicUrl: https://gateway.example.com
autoscaling: {enabled: true}
