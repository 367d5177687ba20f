apiVersion: v1
kind: ConfigMap
metadata:
  name: {{ include "warren-gateway.fullname" . }}
  {{- include "warren-gateway.annotations" (list $) }}
  labels:
    {{- include "warren-gateway.labels" . | nindent 4 }}
data:
  gateway.yaml: |
    {{- include "warren-gateway.config" . | nindent 4 }}
  {{ include "warren-gateway.documentKey" . }}: |
    {{- include "warren-gateway.document" . | nindent 4 }}
