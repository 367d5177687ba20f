{{- if .Values.tlsRoute.enabled }}
apiVersion: {{ .Values.tlsRoute.apiVersion }}
kind: TLSRoute
metadata:
  name: {{ include "warren-gateway.fullname" . }}
  {{- include "warren-gateway.annotations" (list $) }}
  labels:
    {{- include "warren-gateway.labels" . | nindent 4 }}
spec:
  parentRefs:
    {{- toYaml .Values.tlsRoute.parentRefs | nindent 4 }}
  hostnames: {{ include "warren-gateway.hosts" . }}
  rules:
    - backendRefs:
        - {name: {{ include "warren-gateway.fullname" . }}, port: {{ .Values.service.port }}}
{{- end }}
