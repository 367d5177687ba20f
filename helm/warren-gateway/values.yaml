# Default values for warren-gateway. They are validated against values.schema.json.

# Required. URL that agents and users connect to, such as https://gateway.example.com.
# Its hostname is included in the gateway's certificate.
publicUrl: ""

image:
  repository: warren
  # Defaults to the chart's appVersion.
  tag: ""
  pullPolicy: IfNotPresent
  pullSecrets: []

# More than one replica requires PostgreSQL. Set to 0 for store maintenance.
replicas: 1

# Replaces `replicas` with a HorizontalPodAutoscaler that targets this average usage per pod.
# Requires PostgreSQL and metrics-server.
autoscaling:
  enabled: false
  minReplicas: 2
  maxReplicas: 6
  cpu: "1"
  # Ignored if empty.
  memory: ""
  # How long the load must stay low before a pod is removed, and the minimum interval between removals.
  # Sessions that outlast drainTimeoutSeconds on a removed pod are closed.
  scaleDownDelaySeconds: 600

# Limits how many replicas can be evicted at once. Applies only with multiple replicas.
podDisruptionBudget:
  enabled: true
  maxUnavailable: 1

store:
  # sqlite (a file on a volume) or postgres (an external database, which allows rolling upgrades).
  type: sqlite
  postgres:
    # postgres://USER@HOST:PORT/DATABASE, without a password. To use caSecret, add ?sslrootcert=/etc/warren/store/ca.pem.
    url: ""
    # Existing Secret with the database password.
    passwordSecret: ""
    passwordKey: password
    # Existing Secret with the database's CA certificate in the key ca.pem. Needed only for a private CA.
    caSecret: ""

# Existing Secret with the key that encrypts secrets at rest. Required with PostgreSQL.
# With SQLite, a key is generated on the volume by default.
operatorKey:
  secret: ""
  key: operator-key

# Volume for the SQLite store.
persistence:
  size: 1Gi
  # Defaults to the cluster's default StorageClass.
  storageClass: ""
  # Use this PersistentVolumeClaim instead of creating one.
  existingClaim: ""
  # Keep the claim after `helm uninstall`. If the store is lost, every agent must enroll again.
  keep: true

# How long a terminating pod waits for open sessions to finish.
drainTimeoutSeconds: 30
# How long a terminating pod keeps accepting connections while it is removed from Service endpoints.
shutdownDelaySeconds: 5

# Additional settings for the gateway's config file, such as `limits: {sessions: 20000}`.
# See docs/reference/configuration.md.
config:
  log: {filter: info, format: json}

# Address of resource ports. Use "[::]" if the primary pod IP is IPv6. The other ports accept both families.
bindAddress: 0.0.0.0

# Service for agents and the CLI. The gateway terminates TLS, so the load balancer must pass it through.
service:
  type: LoadBalancer
  port: 443
  annotations: {}
  # Local preserves client IP addresses, which the gateway uses to rate-limit unauthenticated clients.
  externalTrafficPolicy: ""
  loadBalancerSourceRanges: []

# Requires an ingress controller with TLS passthrough, such as ingress-nginx with --enable-ssl-passthrough.
ingress:
  enabled: false
  className: ""
  # Defaults to the hostname of publicUrl.
  host: ""
  annotations:
    nginx.ingress.kubernetes.io/ssl-passthrough: "true"

# Ports and Services through which callers reach resources.
callers:
  # Port range for resources that do not specify a port.
  firstPort: 20000
  lastPort: 20999
  # Services to create for resources. Each entry can also set `type` and `annotations`.
  # For example, for `warren resources create db --listen 0.0.0.0:15432 ...`:
  # - {name: db, port: 5432, targetPort: 15432}
  services: []

resources:
  requests: {cpu: 100m, memory: 128Mi}
  limits: {memory: 2Gi}

metrics:
  # serviceMonitor and alerts require the Prometheus Operator CRDs.
  serviceMonitor:
    enabled: false
    interval: 15s
    labels: {}
  # Alert rules for both gateways and agents. If the charts share a Prometheus, enable them in only one chart.
  alerts:
    enabled: false
    labels: {}
  # Creates one ConfigMap per dashboard. The Grafana sidecar discovers them by these labels.
  dashboards:
    enabled: false
    labels: {grafana_dashboard: "1"}

# Existing kubernetes.io/tls Secret (for example, from cert-manager) with a certificate for callers
# that do not trust the gateway's CA.
callerCertificate: {secret: ""}

# Existing Secret to mount at /etc/warren/notify, for webhook secrets and SMTP passwords used in `config.notify`.
notify: {secret: ""}

# Existing Secret to mount at /etc/warren/oidc, for the SSO client secret and CA certificate used in `config.oidc`.
oidc: {secret: ""}

# Exports session traces to an OpenTelemetry collector using OTLP/gRPC.
otlp:
  # Collector URL, such as http://collector.monitoring:4317. Empty disables tracing.
  endpoint: ""
  # Fraction of traces to export, 0 to 1. Use the same value on gateways and agents.
  sampleRatio: 1
  # Existing Secret with the CA certificate (PEM) of an HTTPS collector. Defaults to the system trust store.
  caSecret: {name: "", key: ca.pem}
  # Existing Secret with header values. `keys` maps header names to Secret keys, such as {authorization: token}.
  headersSecret: {name: "", keys: {}}

# Restricts inbound traffic. The gateway's main port stays open to all sources and is protected by mTLS and tokens.
networkPolicy:
  enabled: true
  # NetworkPolicy peers that can connect to resource ports. Defaults to this namespace; an empty list blocks all callers.
  # Plain TCP resources have no other authentication. For callers outside the cluster, use an ipBlock:
  # - ipBlock: {cidr: 10.0.0.0/8}
  callers:
    - podSelector: {}
  # NetworkPolicy peers that can scrape metrics. If empty, only the `helm test` pod can. Example:
  # - namespaceSelector: {matchLabels: {kubernetes.io/metadata.name: monitoring}}
  monitoring: []

serviceAccount:
  # If false, the namespace's default ServiceAccount is used. The gateway never mounts a Kubernetes API token.
  create: true
  annotations: {}

podAnnotations: {}
podLabels: {}
nodeSelector: {}
tolerations: []
affinity: {}
priorityClassName: ""
nameOverride: ""
fullnameOverride: ""
