{{- if and (eq .Values.store.type "sqlite") (not .Values.persistence.existingClaim) }}
apiVersion: v1
kind: PersistentVolumeClaim
metadata:
  name: {{ include "warren-gateway.claim" . }}
  labels:
    {{- include "warren-gateway.labels" . | nindent 4 }}
  {{- if .Values.persistence.keep }}
  annotations:
    helm.sh/resource-policy: keep
  {{- end }}
spec:
  {{- include "warren-gateway.claimSpec" . | nindent 2 }}
{{- end }}
