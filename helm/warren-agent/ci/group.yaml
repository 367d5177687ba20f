# with: value: "site/$(NAME)"
# with: resourceNames: ["release-warren-agent"]
# with: terminationGracePeriodSeconds: 60
gateways: [https://gateway.example.com]
token: {value: eyJhbGciOiJFZERTQSJ9.eyJzdWIiOiJncnAtMSJ9.c2lnbmF0dXJl}
ca:
  pem: |
    -----BEGIN CERTIFICATE-----
    MIIB
    -----END CERTIFICATE-----
config: {egress: {allow: ["db.corp:5432"]}}
