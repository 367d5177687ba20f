{{- if and (eq .Values.store.type "sqlite") (not .Values.persistence.existingClaim) }}
apiVersion: v1
kind: PersistentVolumeClaim
metadata:
  name: {{ include "warren-gateway.claim" . }}
  {{- include "warren-gateway.annotations" (list $ (ternary (dict "helm.sh/resource-policy" "keep") nil .Values.persistence.keep)) }}
  labels:
    {{- include "warren-gateway.labels" . | nindent 4 }}
spec:
  {{- include "warren-gateway.claimSpec" . | nindent 2 }}
{{- end }}
