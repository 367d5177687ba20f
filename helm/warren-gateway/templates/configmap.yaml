apiVersion: v1
kind: ConfigMap
metadata:
  name: {{ include "warren-gateway.fullname" . }}
  labels:
    {{- include "warren-gateway.labels" . | nindent 4 }}
data:
  gateway.yaml: |
    {{- toYaml .Values.config | nindent 4 }}
