# refused: gateways is required
replicas: 3
