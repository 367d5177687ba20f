# refused: would lose quorum
gateways: [https://gateway.example.com]
replicas: 3
podDisruptionBudget: {maxUnavailable: 2}
