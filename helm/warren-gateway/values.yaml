# What is not said here stands in the settings of the gateway: docs/settings.md. values.schema.json refuses what makes no sense.

# Where agents and people reach the gateway, such as https://gateway.example.com. Needed: its host goes into the certificate.
publicUrl: ""

image:
  repository: warren
  # The chart's appVersion when empty.
  tag: ""
  pullPolicy: IfNotPresent
  pullSecrets: []

# Several share a PostgreSQL database. With SQLite one; 0 while the store is mended.
replicas: 1

# In place of `replicas`: as many as keep a pod's share of the load at these values. Needs PostgreSQL, and the cluster a metrics server.
autoscaling:
  enabled: false
  minReplicas: 2
  maxReplicas: 6
  cpu: "1"
  # Not looked at when empty.
  memory: ""
  # Seconds that the load must have been low; then one pod goes, and after as long the next: what does not finish within
  # drainTimeoutSeconds is cut.
  scaleDownDelaySeconds: 600

# Of several replicas, how many a drain of nodes may take at a time.
podDisruptionBudget:
  enabled: true
  maxUnavailable: 1

store:
  # sqlite: a file on a volume. postgres: a database elsewhere; an upgrade then brings the new pod up before the old one goes.
  type: sqlite
  postgres:
    # postgres://USER@HOST:PORT/DATABASE, without a password; sslrootcert=/etc/warren/store/ca.pem names the CA given below.
    url: ""
    # Secret with the password.
    passwordSecret: ""
    passwordKey: password
    # Secret whose key ca.pem is the CA of the database, if it is none that everybody trusts.
    caSecret: ""

# Secret with the key that seals what is secret in the store. Needed with postgres; with sqlite, one is made on the volume.
operatorKey:
  secret: ""
  key: operator-key

# The volume of sqlite.
persistence:
  size: 1Gi
  # The cluster's default when empty.
  storageClass: ""
  # A claim that is there already.
  existingClaim: ""
  # Whether `helm uninstall` leaves the claim. Without the store, every agent must enrol anew.
  keep: true

# Seconds that sessions may take to finish when a pod ends.
drainTimeoutSeconds: 30
# Seconds that a pod that is to end still serves, while word of it gets around.
shutdownDelaySeconds: 5

# Keys of the gateway's file that have no value of their own here, such as `limits: {sessions: 20000}`.
config:
  log: {filter: info, format: json}

# Where the first address of a pod is one of IPv6: "[::]".
bindAddress: 0.0.0.0

# Where agents, and the command line, reach the gateway. TLS ends in the gateway and nowhere before.
service:
  type: LoadBalancer
  port: 443
  annotations: {}
  # Local keeps the address of who connects, by which the gateway limits strangers.
  externalTrafficPolicy: ""
  loadBalancerSourceRanges: []

# The same through an ingress controller that passes TLS through, such as nginx with --enable-ssl-passthrough.
ingress:
  enabled: false
  className: ""
  # That of publicUrl when empty.
  host: ""
  annotations:
    nginx.ingress.kubernetes.io/ssl-passthrough: "true"

# Where callers reach resources.
callers:
  # Ports for resources that name none.
  firstPort: 20000
  lastPort: 20999
  # A service for each resource that is to have a name in the cluster:
  # - {name: db, port: 5432, targetPort: 15432}
  # goes with `warren resources create db --listen 0.0.0.0:15432 …`; `type` and `annotations` may be given.
  services: []

resources:
  requests: {cpu: 100m, memory: 128Mi}
  limits: {memory: 2Gi}

metrics:
  # These two need the Prometheus operator's kinds in the cluster.
  serviceMonitor:
    enabled: false
    interval: 15s
    labels: {}
  # The rules of docs/alerts.md, for gateways and groups alike: enough from one of the charts where both share a Prometheus.
  alerts:
    enabled: false
    labels: {}
  # The same for dashboards: a ConfigMap for each, found by Grafana's sidecar by this label.
  dashboards:
    enabled: false
    labels: {grafana_dashboard: "1"}

# A Secret of the type kubernetes.io/tls, such as cert-manager makes: the certificate for callers that do not trust the gateway's own root.
callerCertificate: {secret: ""}

# A Secret whose keys become files in /etc/warren/notify: what receivers of notifications need, such as a webhook's secret. The receivers
# themselves stand in `config.notify`.
notify: {secret: ""}

# A Secret with files for the company's login, such as its client's secret. They are in /etc/warren/oidc, which `config.oidc` can name.
oidc: {secret: ""}

# Traces of sessions, exported to a collector by OTLP over gRPC when there is one.
otlp:
  # Such as http://collector.monitoring:4317, or https:// with a certificate that everybody trusts, or that caSecret vouches for.
  endpoint: ""
  # Share of the traces, 0 to 1; the same at gateways and agents.
  sampleRatio: 1
  # A Secret that is there, and its key with the root of a collector on https://, PEM. Without one, the roots that everybody trusts.
  caSecret: {name: "", key: ca.pem}
  # A Secret that is there, and for each header that the collector wants its key with the value, such as {authorization: token}.
  headersSecret: {name: "", keys: {}}

# Who may connect. Everybody may reach the gateway's port; it takes mutual TLS or a token to get further.
networkPolicy:
  enabled: true
  # Peers that may use resources: whoever connects to a resource's port uses it. This namespace, unless said otherwise; nobody
  # when empty. Callers from outside the cluster are an address: - ipBlock: {cidr: 10.0.0.0/8}
  callers:
    - podSelector: {}
  # Peers that may read metrics, which name groups and members: where Prometheus runs, such as
  # - namespaceSelector: {matchLabels: {kubernetes.io/metadata.name: monitoring}}
  # Nobody when empty, but for the pod of `helm test`.
  monitoring: []

serviceAccount:
  # The namespace's default account when false. No token is mounted either way: the gateway asks nothing of Kubernetes.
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
