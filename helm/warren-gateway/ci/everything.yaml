# with: restartPolicy: Always
# with: name: fetch-ca
# with: {name: notify, emptyDir: {}}
# with: - db.legacy
# with: name: ndots
# with: example.com/team: platform
# with: {name: OTEL_EXPORTER_OTLP_ENDPOINT, value: "https://collector.example.com:4317"}
# with: {name: OTEL_TRACES_SAMPLER_ARG, value: "0.05"}
# with: {name: OTEL_EXPORTER_OTLP_CERTIFICATE, value: /etc/warren/otlp/ca.pem}
# with: valueFrom: {secretKeyRef: {name: collector, key: headers}}
# with: {name: otlp, mountPath: /etc/warren/otlp, readOnly: true}
# with: secret: {secretName: collector-ca, items: [{key: ca.crt, path: ca.pem}]}
# with: value: "https://[$(POD_IP)]:8443"
# with: {name: WARREN_CALLER_CERT, value: /etc/warren/caller/tls.crt}
# with: {name: caller-certificate, mountPath: /etc/warren/caller, readOnly: true}
# with: {name: notify, mountPath: /etc/warren/notify, readOnly: true}
# with: secret_file: /etc/warren/notify/webhook.secret
# with: kind: HorizontalPodAutoscaler
publicUrl: https://gateway.example.com
image: {repository: registry.example.com/warren, tag: "0.1.0", pullPolicy: Always, pullSecrets: [registry]}
replicas: 0
store:
  type: postgres
  postgres: {url: "postgresql://db.example.com:5432/warren?sslmode=require"}
operatorKey: {secret: warren-operator-key, key: key}
autoscaling: {enabled: true, minReplicas: 3, maxReplicas: 9, cpu: 1500m, memory: 1.5Gi, scaleDownDelaySeconds: 0}
podDisruptionBudget: {maxUnavailable: 2}
drainTimeoutSeconds: 600
config:
  shutdown_delay: 30s
  domain: apps.example.com
  operator_key_file: /var/lib/warren/gateway/operator.key.new
  access_log: log
  ingress: {dead_peer_timeout: 5m}
  certificate_lifetime: 3d
  threads: 2
  tunnel: {resume_timeout: 1m}
  limits: {sessions: 50000, connections: 10000}
  log: {filter: "info,warren=debug", format: text}
  notify:
    - name: ops
      webhook: {url: "https://hooks.example.com/warren", secret_file: /etc/warren/notify/webhook.secret}
notify: {secret: notify}
bindAddress: "[::]"
callerCertificate: {secret: gateway-tls}
service:
  type: NodePort
  port: 8443
  annotations: {example.com/team: platform}
  externalTrafficPolicy: Local
ingress: {enabled: true, className: nginx}
callers:
  firstPort: 21000
  lastPort: 21999
  services:
    - {name: db, port: 5432, targetPort: 15432}
    - {name: files, port: 22, targetPort: 15022, type: LoadBalancer, annotations: {example.com/internal: "true"}}
metrics:
  serviceMonitor: {enabled: true, labels: {release: prometheus}}
# with: runbook_url: https://wiki.example.com/reference/alerts.html
  alerts: {enabled: true, docsUrl: "https://wiki.example.com/", labels: {release: prometheus}}
  dashboards: {enabled: true}
otlp:
  endpoint: https://collector.example.com:4317
  sampleRatio: 0.05
  caSecret: {name: collector-ca, key: ca.crt}
  headersSecret: {name: collector}
networkPolicy:
  callers:
    - namespaceSelector: {matchLabels: {kubernetes.io/metadata.name: integrations}}
  monitoring:
    - namespaceSelector: {matchLabels: {kubernetes.io/metadata.name: monitoring}}
serviceAccount: {annotations: {example.com/role: none}}
podAnnotations: {example.com/a: b}
podLabels: {team: platform}
nodeSelector: {kubernetes.io/arch: arm64}
tolerations: [{key: dedicated, operator: Exists}]
affinity:
  nodeAffinity:
    requiredDuringSchedulingIgnoredDuringExecution:
      nodeSelectorTerms:
        - matchExpressions: [{key: kubernetes.io/os, operator: In, values: [linux]}]
priorityClassName: high
nameOverride: gw
sidecars: [{name: proxy, image: proxy, volumeMounts: [{name: notify, mountPath: /notify}]}]
initContainers: [{name: fetch-ca, image: fetch}]
hostAliases: [{ip: 10.0.0.7, hostnames: [db.legacy]}]
dnsPolicy: ClusterFirst
dnsConfig: {options: [{name: ndots, value: "2"}]}
commonAnnotations: {example.com/team: platform}
