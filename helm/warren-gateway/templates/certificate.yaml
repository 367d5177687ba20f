{{- if .Values.callerCertificate.issuerRef }}
apiVersion: cert-manager.io/v1
kind: Certificate
metadata:
  name: {{ include "warren-gateway.fullname" . }}
  {{- include "warren-gateway.annotations" (list $) }}
  labels:
    {{- include "warren-gateway.labels" . | nindent 4 }}
spec:
  secretName: {{ include "warren-gateway.callerSecret" . }}
  dnsNames: {{ append (include "warren-gateway.hosts" . | fromJsonArray) .Values.callers.host | compact | uniq | toJson }}
  issuerRef:
    {{- toYaml .Values.callerCertificate.issuerRef | nindent 4 }}
{{- end }}
