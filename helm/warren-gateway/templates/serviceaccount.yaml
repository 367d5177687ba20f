{{- if .Values.serviceAccount.create }}
apiVersion: v1
kind: ServiceAccount
metadata:
  name: {{ include "warren-gateway.serviceAccount" . }}
  {{- include "warren-gateway.annotations" (list $ .Values.serviceAccount.annotations) }}
  labels:
    {{- include "warren-gateway.labels" . | nindent 4 }}
automountServiceAccountToken: false
{{- end }}
