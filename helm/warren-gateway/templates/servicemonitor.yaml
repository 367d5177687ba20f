{{- with .Values.metrics.serviceMonitor }}
{{- if .enabled }}
apiVersion: monitoring.coreos.com/v1
kind: ServiceMonitor
metadata:
  name: {{ include "warren-gateway.fullname" $ }}
  labels:
    {{- include "warren-gateway.labels" $ | nindent 4 }}
    {{- with .labels }}
    {{- toYaml . | nindent 4 }}
    {{- end }}
spec:
  # The alert rules select Warren processes by job label.
  jobLabel: app.kubernetes.io/part-of
  selector:
    matchLabels:
      {{- include "warren-gateway.selector" $ | nindent 6 }}
      app.kubernetes.io/component: metrics
  endpoints:
    - port: metrics
      interval: {{ .interval }}
{{- end }}
{{- end }}
