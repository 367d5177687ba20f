# with: warren:0.1.0@sha256:0000
# with: team: platform
# without: part-of: warren
# without: not-a-selector
# without: shop-image
# with: serviceAccountName: existing
# with: runAsUser: 1000680000
# without: 65532
# with: failureThreshold: 9
# with: {name: resource, port: 5432, targetPort: 5432}
# with: name: "acme-plant-erp-v2"
# with: {name: resource, port: 22, targetPort: 2222}
# without: {name: resource, port: 2222
# without: targetPort: 7000
# with: --connect=site-1-db:5432
# with: --connect=site-2-db:5433
# with: - site-2-db.site
# without: - site-1-db.site
# with: owner: helm:site/release-warren-gateway
# with: namespace: site
# with: admin_token_file: /etc/warren/admin/token
# with: hostnames: ["gateway.example.com","*.apps.example.com"]
# with: dnsNames: ["gateway.example.com","*.apps.example.com"]
# with: secretName: release-warren-gateway-tls
# without: type: LoadBalancer
# with: {name: WARREN_DRAIN_TIMEOUT, value: "5s"}
# with: {key: setup-prune.yaml, path: setup.yaml}
# with: key: checksum/user
# with: topologyKey: rack
# with: {port: 30000, endPort: 32767}
# with: value: "release-warren-gateway-ports.site.svc"
publicUrl: https://gateway.example.com
config: {domain: apps.example.com, aliases: [10.0.3.7], trusted_proxies: [10.0.0.0/8]}
apply:
  prune: true
  secret: caller-tokens
  document:
    customers: {acme: {display_name: Acme}}
    callers:
    groups:
      empty: {}
      site-1:
        resources:
          db: {target: "db:5432", listen: 5432, callers: open}
          files: {target: "files:22", listen: "0.0.0.0:2222", callers: open}
          private: {target: "db:5432", listen: "127.0.0.1:7000"}
          portless: {target: "db:5432", callers: open}
        service_accounts: [{cluster: local, name: agent}]
      site-2:
        resources:
          db: {target: "db:5432", listen: 5433, postgres: {user: app, password: {secret: db}}}
      acme/plant:
        resources:
          erp_v2: {target: "erp:443", listen: 8080, callers: open}
callers: {services: [{name: sftp, port: 22, targetPort: 2222}]}
adminToken: {secret: admin}
tlsRoute: {enabled: true, parentRefs: [{name: edge}]}
callerCertificate: {issuerRef: {name: letsencrypt, kind: ClusterIssuer}}
extraEnv: [{name: HTTPS_PROXY, value: "http://proxy:3128"}]
extraVolumes: [{name: extra, emptyDir: {}}]
extraVolumeMounts: [{name: extra, mountPath: /extra}]
image: {digest: "sha256:0000000000000000000000000000000000000000000000000000000000000000"}
commonLabels: {team: platform, app.kubernetes.io/part-of: shop, app.kubernetes.io/name: not-a-selector}
serviceAccount: {create: false, name: existing}
podSecurityContext: {runAsUser: 1000680000, runAsGroup: null, fsGroup: null}
affinity: {podAntiAffinity: {requiredDuringSchedulingIgnoredDuringExecution: [{topologyKey: rack}]}}
readinessProbe: {failureThreshold: 9}
enabled: true
global: {image: shop-image}
