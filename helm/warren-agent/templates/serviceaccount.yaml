{{- if .Values.serviceAccount.create }}
apiVersion: v1
kind: ServiceAccount
metadata:
  name: {{ include "warren-agent.serviceAccount" . }}
  {{- include "warren-agent.annotations" (list $ .Values.serviceAccount.annotations) }}
  labels:
    {{- include "warren-agent.labels" . | nindent 4 }}
automountServiceAccountToken: false
{{- end }}
