# refused: set only one of ca.pem
gateways: [https://gateway.example.com]
ca: {configMap: a, secret: b}
