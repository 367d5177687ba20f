# Default values for warren-agent. They are validated against values.schema.json.

# Required. Gateway URLs, such as [https://gateway.example.com]. Tunnels are spread across all of them.
# Agents also use the URLs that gateways advertise, unless config.pin_gateways is true.
gateways: []

# `global.warren.image` overrides these values, for a parent chart that installs both charts.
image:
  repository: warren
  # Defaults to the chart's appVersion.
  tag: ""
  # Pins the image, such as sha256:9f86d0...
  digest: ""
  pullPolicy: IfNotPresent
  pullSecrets: []

# Number of agents. Three keep quorum after one failure, and five after two. At most five are Raft voters.
replicas: 3

# If true, agents removed by a scale-down leave the group. This grants the pods read access to their own StatefulSet.
# If false, they remain in the group until they are revoked, and a pod always drains for the full timeout.
leaveOnScaleDown: true

# Only pods with this ordinal or a higher one are upgraded. Set it to 1 to keep one agent on the old release.
updatePartition: 0

# How agents enroll. By default, each uses its pod's ServiceAccount token, and the gateway must declare that account.
token:
  # Audience of the ServiceAccount token.
  audience: warren
  # A registration token to use instead, which the chart stores in a Secret: --set-file token.value=site-1.jwt
  # It must be valid whenever a replica is added or loses its volume.
  value: ""
  # Alternatively, the name and key of an existing Secret.
  secret: ""
  key: token

# Existing Secret with the site key (from `warren site-key new`), which decrypts the group's secrets.
# Use the same key for every agent at the site. The chart does not generate one, because re-rendering would replace it.
# Alternatively, `value` is the key itself, which the chart stores in a Secret: --set-file siteKey.value=site.key
siteKey: {secret: "", key: site-key, value: ""}

# How agents verify the gateway. Set at most one. The default is the CA that a registration token identifies, or else
# the system trust store.
ca:
  # For a gateway in this cluster: the [NAMESPACE/]NAME of the ConfigMap in which it publishes its CA certificate.
  publishedConfigMap: ""
  # For a gateway elsewhere: its CA's fingerprint (sha256:HEX), which it logs at startup.
  fingerprint: ""
  # The certificate itself: --set-file ca.pem=ca.pem
  pem: ""
  # Alternatively, the name and key of an existing ConfigMap or Secret.
  configMap: ""
  secret: ""
  key: ca.pem

# Volume for each agent's identity, Raft log and audit log, which takes up to 1 GiB by default.
# An agent that loses its volume enrolls again with a new ID.
persistence:
  # Set to false to use an emptyDir instead. Every new pod then enrolls again, so a registration token must be --ephemeral.
  enabled: true
  # A StatefulSet cannot change this later. To grow the volumes, edit each PersistentVolumeClaim instead.
  size: 2Gi
  # Defaults to the cluster's default StorageClass. Prefer local disks, because every config change is synced to disk.
  storageClass: ""
  # PersistentVolumeClaim retention policy on scale-down and on uninstall: Retain or Delete.
  whenScaled: Retain
  whenDeleted: Retain

# How long a terminating pod waits for open sessions to finish.
drainTimeoutSeconds: 30

# Additional settings for the agent's config file. See docs/reference/configuration.md.
config:
  # Required: what the agents may connect to, such as {allow: ["db.corp:5432"]}, or {allow: ["*"]} for everything.
  egress: {}
  # Labels by which resources select these agents, such as {zone: dmz}.
  labels: {}
  log: {filter: info, format: json}

# Address to listen on: "[::]" for IPv4 and IPv6, or 0.0.0.0 for IPv4 only.
bindAddress: "[::]"
# Cluster DNS domain, used in the addresses that agents advertise to each other.
clusterDomain: cluster.local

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

# Whether running replicas on different nodes is `preferred` or `required`. Spreading across zones is always best effort.
podAntiAffinity: preferred

# Evicting one pod at a time preserves quorum in a group of three.
podDisruptionBudget:
  enabled: true
  maxUnavailable: 1

resources:
  requests: {cpu: 50m, memory: 64Mi}
  limits: {memory: 512Mi}

metrics:
  # serviceMonitor requires the Prometheus Operator CRDs.
  serviceMonitor:
    enabled: false
    interval: 15s
    labels: {}
    # Applied after the chart's own rules, which set `instance` to a name.
    relabelings: []
    metricRelabelings: []
  # Creates a ConfigMap with the site dashboard. The Grafana sidecar discovers it by these labels.
  dashboards:
    enabled: false
    labels: {grafana_dashboard: "1"}

# Exports session traces to an OpenTelemetry collector using OTLP/gRPC.
otlp:
  # Collector URL, such as http://collector.monitoring:4317. Empty disables tracing. networkPolicy.egress must allow it.
  endpoint: ""
  # Fraction of traces to export, 0 to 1. Use the same value on gateways and agents.
  sampleRatio: 1
  # Existing Secret with the CA certificate (PEM) of an HTTPS collector. Defaults to the system trust store.
  caSecret: {name: "", key: ca.pem}
  # Existing Secret with the headers to send, in the format of OTEL_EXPORTER_OTLP_HEADERS: NAME=VALUE,NAME=VALUE.
  headersSecret: {name: "", key: headers}

# Allows inbound traffic only from the other agents and from monitoring. Agents connect outbound to the gateway.
networkPolicy:
  enabled: true
  # NetworkPolicy peers that can scrape metrics. If empty, only the `helm test` pod can. Example:
  # - namespaceSelector: {matchLabels: {kubernetes.io/metadata.name: monitoring}}
  monitoring: []
  # NetworkPolicy egress rules. If empty, all egress is allowed. Otherwise, they must cover the gateway, the targets
  # and (for leaveOnScaleDown and ca.publishedConfigMap) the Kubernetes API. DNS and the other agents are always allowed.
  egress: []

serviceAccount:
  # If false, the existing ServiceAccount `name` is used and is granted read access to the StatefulSet.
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

# `helm test` fails if a pod is not ready.
test:
  # Also fail if no agent can reach a resource's target.
  resources: true
  # Resource ports to open a session to, such as [site-1-db.warren:5432]. The gateway's networkPolicy must allow it.
  connect: []
  # How long to retry before failing.
  waitSeconds: 20

# A constraint without a labelSelector selects this release's pods.
topologySpreadConstraints:
  - {topologyKey: topology.kubernetes.io/zone, maxSkew: 1, whenUnsatisfiable: ScheduleAnyway}

# Labels and annotations for every object and pod, except the volume claims.
commonLabels: {}
commonAnnotations: {}
podAnnotations: {}
podLabels: {}
nodeSelector: {}
tolerations: []
# Overrides podAntiAffinity.
affinity: {}
priorityClassName: ""
nameOverride: ""
fullnameOverride: ""
