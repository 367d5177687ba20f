# Default values for warren-gateway. They are validated against values.schema.json.

# Required. URL that agents and users connect to, such as https://gateway.example.com.
# Its hostname is included in the gateway's certificate.
publicUrl: ""

# `global.warren.image` overrides these values, for a parent chart that installs both charts.
image:
  repository: warren
  # Defaults to the chart's appVersion.
  tag: ""
  # Pins the image, such as sha256:9f86d0...
  digest: ""
  pullPolicy: IfNotPresent
  pullSecrets: []

# Customers, groups, resources, callers, users and webhooks. See docs/guides/apply.md.
apply:
  # What you remove from the document is deleted. Quote `off`, and text that looks like a number or a Boolean.
  # Each resource with a `listen` port gets a Service. For example:
  #   groups:
  #     site-1:
  #       resources:
  #         db: {target: "db.internal:5432", listen: 5432, postgres: {user: app, password: {secret: db}}}
  #       service_accounts: [{cluster: local, namespace: site, name: site-1-warren-agent}]
  document: {}
  # Also remove the resources and settings that were added by hand to the declared objects.
  prune: false
  # Existing Secret to mount at /etc/warren/tokens, for values such as `token: {file: /etc/warren/tokens/KEY}`.
  secret: ""
  # Make each install and upgrade wait until the gateways have applied the document, and fail if they reject it.
  wait: true

# Publishes the gateway's CA certificate in the ConfigMap FULLNAME-ca, for agents and callers in this cluster.
publishCa: true

# Existing Secret with the token of the user `admin`, such as "wrn_$(openssl rand -hex 32)". Restart the pods after you
# change it. By default, the first pod generates a token, which other replicas do not have.
adminToken: {secret: "", key: token}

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
  # Set this for the one upgrade that changes `type` to postgres. It moves the data to the empty database.
  moveFromSqlite: false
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

# Each gateway's volume, which has its revocation journal, and the SQLite store or a local copy of the PostgreSQL store.
persistence:
  size: 1Gi
  # Defaults to the cluster's default StorageClass.
  storageClass: ""
  # With SQLite, use this PersistentVolumeClaim instead of creating one.
  existingClaim: ""
  # Keep the claims after `helm uninstall`. If a SQLite store is lost, every agent must enroll again.
  keep: true

# How long a terminating pod waits for open sessions to finish. The default is 30 with PostgreSQL. With SQLite it is 5,
# because the new pod cannot take over meanwhile.
drainTimeoutSeconds: null

# Additional settings for the gateway's config file, such as `limits: {sessions: 20000}`.
# See docs/reference/configuration.md.
config:
  log: {filter: info, format: json}

# Address of resource ports. Use "[::]" if the primary pod IP is IPv6. The other ports accept both families.
bindAddress: 0.0.0.0
# Cluster DNS domain, for the names of Services in the gateway's certificate.
clusterDomain: cluster.local

# Service for agents and the CLI. The gateway terminates TLS, so the load balancer must pass it through.
service:
  # Defaults to ClusterIP if ingress or tlsRoute is enabled, and to LoadBalancer otherwise.
  type: ""
  port: 443
  nodePort: null
  loadBalancerClass: ""
  annotations: {}
  # Local preserves client IP addresses, which the gateway uses to rate-limit unauthenticated clients.
  externalTrafficPolicy: ""
  loadBalancerSourceRanges: []

# A Gateway API TLSRoute for the host in publicUrl, config.aliases and *.DOMAIN (config.domain).
tlsRoute:
  enabled: false
  # Older Gateway API releases have only gateway.networking.k8s.io/v1alpha2, in their experimental channel.
  apiVersion: gateway.networking.k8s.io/v1
  # Gateway listeners with `tls.mode: Passthrough`, such as [{name: edge, namespace: infra, sectionName: tls}].
  parentRefs: []

# An Ingress for the same host names. Turn on your controller's TLS passthrough with its annotation, such as
# {haproxy.org/ssl-passthrough: "true"}.
ingress:
  enabled: false
  className: ""
  annotations: {}
  tls: []

# Ports and Services through which callers reach resources.
callers:
  # Port range for resources that do not specify a port.
  firstPort: 20000
  lastPort: 20999
  # Port range for the dedicated ports of callers.
  firstDedicatedPort: 30000
  lastDedicatedPort: 32767
  # The host name in the endpoints of callers. The default is the headless Service FULLNAME-ports, because a cluster IP
  # cannot forward a range. With a public certificate, set a name that the certificate covers.
  host: ""
  # Additional Services. An entry whose targetPort is a declared resource's `listen` port replaces that resource's Service.
  # Each entry can also set `type` and `annotations`. For example:
  # - {name: db, port: 5432, targetPort: 15432}
  services: []

resources:
  requests: {cpu: 100m, memory: 128Mi}
  limits: {memory: 2Gi}

metrics:
  # With thousands of groups, consider `config.metrics_group_labels: false`. See docs/reference/metrics.md.
  # serviceMonitor and alerts require the Prometheus Operator CRDs.
  serviceMonitor:
    enabled: false
    interval: 15s
    labels: {}
    # Applied after the chart's own rules, which set `instance` to a name.
    relabelings: []
    metricRelabelings: []
  alerts:
    enabled: false
    # Where you host the documentation site. Each alert's runbook_url starts with this.
    docsUrl: https://docs.example.com/warren
    labels: {}
  # Creates one ConfigMap per dashboard. The Grafana sidecar discovers them by these labels.
  dashboards:
    enabled: false
    labels: {grafana_dashboard: "1"}

# Certificate for clients that do not trust the gateway's CA.
callerCertificate:
  # Name of a kubernetes.io/tls Secret. With issuerRef, it defaults to FULLNAME-tls.
  secret: ""
  # Creates a cert-manager Certificate for the same host names as tlsRoute, such as {name: letsencrypt, kind: ClusterIssuer}.
  issuerRef: {}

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
  # Existing Secret with the headers to send, in the format of OTEL_EXPORTER_OTLP_HEADERS: NAME=VALUE,NAME=VALUE.
  headersSecret: {name: "", key: headers}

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
  # If false, the existing ServiceAccount `name` is used. Its token is mounted only for publishCa and `cluster: local`.
  create: true
  # Defaults to the release's full name, or to `default` if create is false.
  name: ""
  annotations: {}

# The defaults meet the restricted Pod Security Standard. Any user ID works. On OpenShift, the chart omits the three
# default IDs so that the cluster assigns them. Elsewhere, set an ID to null to omit it.
podSecurityContext:
  runAsNonRoot: true
  runAsUser: 65532
  runAsGroup: 65532
  fsGroup: 65532
  # Gives a new user ID access to the existing files. OnRootMismatch does so only if fsGroup changes too.
  fsGroupChangePolicy: Always
  seccompProfile: {type: RuntimeDefault}
securityContext:
  allowPrivilegeEscalation: false
  readOnlyRootFilesystem: true
  capabilities: {drop: [ALL]}

# Probe timing. The defaults tolerate a pause of several seconds.
livenessProbe: {periodSeconds: 10, timeoutSeconds: 5, failureThreshold: 6}
readinessProbe: {periodSeconds: 1, timeoutSeconds: 5, failureThreshold: 3}

# `helm test` fails if the gateway is not ready.
test:
  # Also fail if any group or resource cannot be served or apply.document has errors, and open a session through each
  # resource's Service.
  resources: true
  # How long to retry before failing. The test first waits up to 3 minutes for the pods to see a new apply.document.
  waitSeconds: 20

# Applies with PostgreSQL. A constraint without a labelSelector selects this release's pods.
topologySpreadConstraints:
  - {topologyKey: kubernetes.io/hostname, maxSkew: 1, whenUnsatisfiable: ScheduleAnyway}
  - {topologyKey: topology.kubernetes.io/zone, maxSkew: 1, whenUnsatisfiable: ScheduleAnyway}

# Extra environment variables and volumes, for example for a proxy or additional CA certificates.
extraEnv: []
extraVolumes: []
extraVolumeMounts: []

# Containers that run to completion before Warren starts, and containers that run beside it, such as a proxy.
# Sidecars start first, and stop after Warren has drained.
initContainers: []
sidecars: []

# Name resolution, as in a pod's spec.
hostAliases: []
dnsPolicy: ""
dnsConfig: {}

# Labels and annotations for every object and pod.
commonLabels: {}
commonAnnotations: {}
podAnnotations: {}
podLabels: {}
nodeSelector: {}
tolerations: []
# With SQLite, the chart adds its own rules for replacing the pod.
affinity: {}
priorityClassName: ""
nameOverride: ""
fullnameOverride: ""
