apiVersion: v1
kind: ConfigMap
metadata:
  name: {{ include "warren-agent.fullname" . }}
  {{- include "warren-agent.annotations" (list $) }}
  labels:
    {{- include "warren-agent.labels" . | nindent 4 }}
data:
  agent.yaml: |
    {{- toYaml .Values.config | nindent 4 }}
  {{- with .Values.ca.pem }}
  ca.pem: |
    {{- trim . | nindent 4 }}
  {{- end }}
{{- if .Values.token.value }}
---
apiVersion: v1
kind: Secret
metadata:
  name: {{ include "warren-agent.tokenSecret" . }}
  {{- include "warren-agent.annotations" (list $) }}
  labels:
    {{- include "warren-agent.labels" . | nindent 4 }}
stringData:
  {{ .Values.token.key }}: {{ trim .Values.token.value | quote }}
{{- end }}
{{- if .Values.siteKey.value }}
---
apiVersion: v1
kind: Secret
metadata:
  name: {{ include "warren-agent.fullname" . }}-site-key
  {{- include "warren-agent.annotations" (list $) }}
  labels:
    {{- include "warren-agent.labels" . | nindent 4 }}
stringData:
  {{ .Values.siteKey.key }}: {{ trim .Values.siteKey.value | quote }}
{{- end }}
