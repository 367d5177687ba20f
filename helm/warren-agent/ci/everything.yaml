# with: restartPolicy: Always
# with: name: fetch-ca
# with: - db.legacy
# with: name: ndots
# with: example.com/team: platform
# with: {name: OTEL_EXPORTER_OTLP_ENDPOINT, value: "https://collector.example.com:4317"}
# with: {name: OTEL_TRACES_SAMPLER_ARG, value: "0.05"}
# with: {name: OTEL_EXPORTER_OTLP_CERTIFICATE, value: /etc/warren/otlp/ca.pem}
# with: valueFrom: {secretKeyRef: {name: collector, key: headers}}
# with: {name: otlp, mountPath: /etc/warren/otlp, readOnly: true}
# with: secret: {secretName: collector-ca, items: [{key: ca.crt, path: ca.pem}]}
# with: {name: WARREN_SITE_KEY, value: /etc/warren/site/site.key}
# with: items: [{key: key, path: site.key}]
gateways: [https://gateway.example.com]
siteKey: {secret: site-1, key: key}
image: {repository: registry.example.com/warren, tag: "0.1.0", pullPolicy: Always, pullSecrets: [registry]}
replicas: 7
token: {secret: warren-token, key: jwt}
ca: {configMap: warren-ca}
persistence: {size: 10Gi, storageClass: local, whenScaled: Delete, whenDeleted: Delete}
drainTimeoutSeconds: 600
config:
  secrets: {orders-db: {source: "vault:secret/data/orders#password", for: ["db.corp.internal:5432"]}}
  vault: {address: "https://vault.corp.example:8200", auth_method: kubernetes, role: warren}
  remote_logs: false
  allow_compression: false
  proxy: {url: "http://warren@proxy.corp.example:3128", password_file: /etc/warren/proxy/password, no_proxy: [.corp.example]}
  extra_ca: [/etc/warren/inspection/ca.pem]
  labels: {zone: dmz}
  tunnels: 4
  raft_profile: slow-disk
  egress: {allow: [10.20.0.0/16], deny: [10.20.99.0/24], peers: ["10.1.0.0/16:7400"]}
  health_check: {interval: 5s, timeout: 2s}
  limits: {sessions: 4096}
  log: {filter: "info,warren_agent=debug"}
bindAddress: "[::]"
clusterDomain: corp.internal
extraEnv: [{name: NO_PROXY, value: .corp.example}]
extraVolumes:
  - {name: proxy, secret: {secretName: proxy}}
  - {name: inspection, configMap: {name: inspection}}
extraVolumeMounts:
  - {name: proxy, mountPath: /etc/warren/proxy, readOnly: true}
  - {name: inspection, mountPath: /etc/warren/inspection, readOnly: true}
podAntiAffinity: required
metrics:
  serviceMonitor: {enabled: true, interval: 30s, labels: {release: prometheus}}
  dashboards: {enabled: true}
otlp:
  endpoint: https://collector.example.com:4317
  sampleRatio: 0.05
  caSecret: {name: collector-ca, key: ca.crt}
  headersSecret: {name: collector}
networkPolicy:
  monitoring:
    - namespaceSelector: {matchLabels: {kubernetes.io/metadata.name: monitoring}}
  egress:
    - ports: [{port: 443}]
    - to: [{ipBlock: {cidr: 10.20.0.0/16}}]
      ports: [{port: 5432}]
serviceAccount: {annotations: {example.com/role: none}}
podAnnotations: {example.com/a: b}
podLabels: {team: platform}
nodeSelector: {kubernetes.io/arch: arm64}
tolerations: [{key: dedicated, operator: Exists}]
priorityClassName: high
sidecars: [{name: proxy, image: proxy}]
initContainers: [{name: fetch-ca, image: fetch}]
hostAliases: [{ip: 10.0.0.7, hostnames: [db.legacy]}]
dnsPolicy: ClusterFirst
dnsConfig: {options: [{name: ndots, value: "2"}]}
commonAnnotations: {example.com/team: platform}
