{{- with .Values.podDisruptionBudget }}
{{- if and .enabled (include "warren-gateway.several" $) }}
apiVersion: policy/v1
kind: PodDisruptionBudget
metadata:
  name: {{ include "warren-gateway.fullname" $ }}
  {{- include "warren-gateway.annotations" (list $) }}
  labels:
    {{- include "warren-gateway.labels" $ | nindent 4 }}
spec:
  maxUnavailable: {{ .maxUnavailable }}
  # A pod that is not ready serves no traffic and is safe to evict.
  unhealthyPodEvictionPolicy: AlwaysAllow
  selector:
    matchLabels:
      {{- include "warren-gateway.selector" $ | nindent 6 }}
{{- end }}
{{- end }}
