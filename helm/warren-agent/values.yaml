# Default values for warren-agent. They are validated against values.schema.json.

# Required. Gateway URLs, such as [https://gateway.example.com]. Tunnels are spread across all of them.
gateways: []

image:
  repository: warren
  # Defaults to the chart's appVersion.
  tag: ""
  pullPolicy: IfNotPresent
  pullSecrets: []

# Number of agents. Three keep quorum after one failure, and five after two. At most five are Raft voters.
replicas: 3

# If true, agents removed by a scale-down leave the group. This grants the pods read access to their own StatefulSet.
# If false, they remain in the group until you revoke them.
leaveOnScaleDown: true

# Registration token, shared by all replicas. A pod needs it on first start, and again if it has left the group.
token:
  # The token itself, which the chart stores in a Secret: --set-file token.value=site-1.jwt
  value: ""
  # Alternatively, the name and key of an existing Secret.
  secret: ""
  key: token

# Existing Secret with the site key (from `warren site-key new`), which decrypts the group's secrets.
# Use the same key for every agent at the site. The chart does not generate one, because re-rendering would replace it.
siteKey: {secret: "", key: site-key}

# CA certificate for verifying the gateway (from `warren ca`). Defaults to the system trust store.
ca:
  # The certificate itself: --set-file ca.pem=ca.pem
  pem: ""
  # Alternatively, the name and key of an existing ConfigMap or Secret.
  configMap: ""
  secret: ""
  key: ca.pem

# Volume for each agent's identity and Raft log. An agent that loses its volume enrolls again with a new ID.
persistence:
  # Set to false to use an emptyDir instead. Every new pod then enrolls again, so create the token with --ephemeral.
  enabled: true
  size: 1Gi
  # Defaults to the cluster's default StorageClass. Prefer local disks, because every config change is synced to disk.
  storageClass: ""
  # PersistentVolumeClaim retention policy on scale-down and on uninstall: Retain or Delete.
  whenScaled: Retain
  whenDeleted: Retain

# How long a terminating pod waits for open sessions to finish.
drainTimeoutSeconds: 30

# Additional settings for the agent's config file, such as `egress: {deny: [10.20.99.0/24]}`.
# See docs/reference/configuration.md.
config:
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

# Exports session traces to an OpenTelemetry collector using OTLP/gRPC.
otlp:
  # Collector URL, such as http://collector.monitoring:4317. Empty disables tracing. networkPolicy.egress must allow it.
  endpoint: ""
  # Fraction of traces to export, 0 to 1. Use the same value on gateways and agents.
  sampleRatio: 1
  # Existing Secret with the CA certificate (PEM) of an HTTPS collector. Defaults to the system trust store.
  caSecret: {name: "", key: ca.pem}
  # Existing Secret with header values. `keys` maps header names to Secret keys, such as {authorization: token}.
  headersSecret: {name: "", keys: {}}

# Allows inbound traffic only from the other agents and from monitoring. Agents connect outbound to the gateway.
networkPolicy:
  enabled: true
  # NetworkPolicy peers that can scrape metrics. If empty, only the `helm test` pod can. Example:
  # - namespaceSelector: {matchLabels: {kubernetes.io/metadata.name: monitoring}}
  monitoring: []
  # NetworkPolicy egress rules. If empty, all egress is allowed. Otherwise, they must cover the gateway, the targets
  # and (for leaveOnScaleDown) the Kubernetes API. DNS and the other agents are always allowed.
  egress: []

serviceAccount:
  # If false, the namespace's default ServiceAccount is used and is granted read access to the StatefulSet.
  create: true
  annotations: {}

podAnnotations: {}
podLabels: {}
nodeSelector: {}
tolerations: []
# Overrides podAntiAffinity.
affinity: {}
priorityClassName: ""
nameOverride: ""
fullnameOverride: ""
