{{- with .Values.metrics.alerts }}
{{- if .enabled }}
apiVersion: monitoring.coreos.com/v1
kind: PrometheusRule
metadata:
  name: {{ include "warren-gateway.fullname" $ }}
  {{- include "warren-gateway.annotations" (list $) }}
  labels:
    {{- include "warren-gateway.labels" $ | nindent 4 }}
    {{- with .labels }}
    {{- toYaml . | nindent 4 }}
    {{- end }}
spec:
  {{- $.Files.Get "alerts.yml" | replace "https://docs.example.com/warren" (trimSuffix "/" .docsUrl) | nindent 2 }}
{{- end }}
{{- end }}
