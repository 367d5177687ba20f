# with: value: "https://$(POD_IP):8443"
# with: kind: PodDisruptionBudget
# with: volumeClaimTemplates:
# with: args: [gateway, --check-store]
# without: emptyDir
# without: kind: HorizontalPodAutoscaler
publicUrl: https://gateway.example.com
store: {type: postgres, postgres: {url: "postgres://warren@db/warren", passwordSecret: warren-db}}
operatorKey: {secret: warren-operator-key}
replicas: 3
