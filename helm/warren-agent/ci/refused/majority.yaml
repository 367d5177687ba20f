# refused: would lose quorum
gateways: [https://gateway.example.com]
replicas: 3
podDisruptionBudget: {maxUnavailable: 2}
config: {egress: {allow: ["db.corp:5432"]}}
