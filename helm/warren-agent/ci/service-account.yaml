# with: warren:0.1.0@sha256:0000
# with: team: platform
# without: part-of: warren
# without: not-a-selector
# without: shop-image
# with: serviceAccountName: existing
# with: runAsUser: 1000680000
# without: 65532
# with: failureThreshold: 9
# with: audience: "warren"
# with: {name: WARREN_CA_CONFIG_MAP, value: "site/gateway-ca"}
# with: {name: account, mountPath
# with: partition: 1
# with: --connect=db.warren:5432
gateways: [https://gateway.example.com]
ca: {publishedConfigMap: gateway-ca}
leaveOnScaleDown: false
updatePartition: 1
test: {connect: ["db.warren:5432"]}
image: {digest: "sha256:0000000000000000000000000000000000000000000000000000000000000000"}
commonLabels: {team: platform, app.kubernetes.io/part-of: shop, app.kubernetes.io/name: not-a-selector}
serviceAccount: {create: false, name: existing}
podSecurityContext: {runAsUser: 1000680000, runAsGroup: null, fsGroup: null}
readinessProbe: {failureThreshold: 9}
enabled: true
global: {image: shop-image}
config: {egress: {allow: ["db.corp:5432"]}}
