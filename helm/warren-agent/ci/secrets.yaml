# without: kind: Role
# without: serviceAccountToken
# without: WARREN_POD
# with: terminationGracePeriodSeconds: 45
leaveOnScaleDown: false
gateways: [https://a.example.com, https://b.example.com:8443]
replicas: 5
token: {secret: warren-token}
ca: {secret: warren-ca, key: root.pem}
podDisruptionBudget: {maxUnavailable: 2}
config: {egress: {allow: ["db.corp:5432"]}}
