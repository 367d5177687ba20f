{{- with .Values.autoscaling }}
{{- if .enabled }}
apiVersion: autoscaling/v2
kind: HorizontalPodAutoscaler
metadata:
  name: {{ include "warren-gateway.fullname" $ }}
  {{- include "warren-gateway.annotations" (list $) }}
  labels:
    {{- include "warren-gateway.labels" $ | nindent 4 }}
spec:
  scaleTargetRef:
    apiVersion: apps/v1
    kind: StatefulSet
    name: {{ include "warren-gateway.workload" $ | base }}
  minReplicas: {{ .minReplicas }}
  maxReplicas: {{ .maxReplicas }}
  metrics:
    - type: Resource
      resource:
        name: cpu
        target: {type: AverageValue, averageValue: {{ .cpu | quote }}}
    {{- if .memory }}
    - type: Resource
      resource:
        name: memory
        target: {type: AverageValue, averageValue: {{ .memory | quote }}}
    {{- end }}
  behavior:
    scaleDown:
      stabilizationWindowSeconds: {{ .scaleDownDelaySeconds }}
      policies:
        - {type: Pods, value: 1, periodSeconds: {{ max 60 (min 1800 (int .scaleDownDelaySeconds)) }}}
{{- end }}
{{- end }}
