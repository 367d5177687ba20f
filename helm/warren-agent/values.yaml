# What is not said here stands in the settings of the agent: docs/settings.md. values.schema.json refuses what makes no sense.

# Needed: where the gateway is, such as [https://gateway.example.com]. Tunnels are spread over several.
gateways: []

image:
  repository: warren
  # The chart's appVersion when empty.
  tag: ""
  pullPolicy: IfNotPresent
  pullSecrets: []

# Members of the group in this cluster. Three survive the loss of one, five of two; at most five have a vote.
replicas: 3

# A replica that is scaled away drains and leaves the group, which then does not count on it any more. For this its pod may get
# its own StatefulSet from Kubernetes, and nothing else. When false, the group counts it until somebody revokes it.
leaveOnScaleDown: true

# The registration token, one for all replicas. A pod needs it at its first start, and again after it had left.
token:
  # helm install --set-file token.value=site-1.jwt makes a Secret of it.
  value: ""
  # Or a Secret that is there, and its key.
  secret: ""
  key: token

# A Secret with the site's key (`warren site-key new`), which opens the secrets that `warren secrets set` stores. The same for all agents of the
# site, also outside of this release. The chart makes none: tools that render it anew each time would replace the key, and lose every secret.
siteKey: {secret: "", key: site-key}

# The root that vouches for the gateway (`warren ca` prints it). With none of these, the roots that everybody trusts.
ca:
  # helm install --set-file ca.pem=ca.pem
  pem: ""
  # Or a ConfigMap or a Secret that is there, and its key.
  configMap: ""
  secret: ""
  key: ca.pem

# A member's identity and its part of the group's log. Who loses it enrols anew under another id.
persistence:
  size: 1Gi
  # The cluster's default when empty. Local disks are best: each change is synced to disk before it counts.
  storageClass: ""
  # What becomes of a replica's claim when `replicas` falls, and on uninstall.
  whenScaled: Retain
  whenDeleted: Retain

# Seconds that sessions may take to finish when a pod ends.
drainTimeoutSeconds: 30

# Keys of the agent's file that have no value of their own here, such as `egress: {deny: [10.20.99.0/24]}`.
config:
  log: {filter: info, format: json}

# For IPv6: "[::]".
bindAddress: 0.0.0.0
# Members tell each other their names in this domain.
clusterDomain: cluster.local

# For proxies, further roots and the like: environment, volumes of the pod, and where the agent sees them.
extraEnv: []
extraVolumes: []
extraVolumeMounts: []

# Replicas on different nodes: prefer, or require. Zones are always preferred.
podAntiAffinity: preferred

# One at a time, so that a group of three keeps its majority.
podDisruptionBudget:
  enabled: true
  maxUnavailable: 1

resources:
  requests: {cpu: 50m, memory: 64Mi}
  limits: {memory: 512Mi}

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

# Traces of sessions, exported to a collector by OTLP over gRPC when there is one.
otlp:
  # Such as http://collector.monitoring:4317, or https:// with a certificate that everybody trusts, or that caSecret vouches for. networkPolicy.egress must allow it.
  endpoint: ""
  # Share of the traces, 0 to 1; the same at gateways and agents.
  sampleRatio: 1
  # A Secret that is there, and its key with the root of a collector on https://, PEM. Without one, the roots that everybody trusts.
  caSecret: {name: "", key: ca.pem}
  # A Secret that is there, and for each header that the collector wants its key with the value, such as {authorization: token}.
  headersSecret: {name: "", keys: {}}

# Who may connect: members to members, and monitoring. Agents dial out, so nobody else has to.
networkPolicy:
  enabled: true
  # Peers that may read metrics, which name groups and members: where Prometheus runs, such as
  # - namespaceSelector: {matchLabels: {kubernetes.io/metadata.name: monitoring}}
  # Nobody when empty, but for the pod of `helm test`.
  monitoring: []
  # Rules for what agents may dial, as a NetworkPolicy has them: the gateway, the targets, and for leaveOnScaleDown the API
  # of Kubernetes. Everything when empty; DNS and the other members are always allowed.
  egress: []

serviceAccount:
  # The namespace's default account when false, which then may get the StatefulSet, too.
  create: true
  annotations: {}

podAnnotations: {}
podLabels: {}
nodeSelector: {}
tolerations: []
# Replaces what `podAntiAffinity` says.
affinity: {}
priorityClassName: ""
nameOverride: ""
fullnameOverride: ""
