# refused: config.egress is required
gateways: [https://gateway.example.com]
