{{- if .Values.networkPolicy.enabled }}
apiVersion: networking.k8s.io/v1
kind: NetworkPolicy
metadata:
  name: {{ include "warren-gateway.fullname" . }}
  {{- include "warren-gateway.annotations" (list $) }}
  labels:
    {{- include "warren-gateway.labels" . | nindent 4 }}
spec:
  podSelector:
    matchLabels:
      {{- include "warren-gateway.selector" . | nindent 6 }}
  policyTypes: [Ingress]
  ingress:
    - ports:
        - {port: 8443}
    {{- if .Values.networkPolicy.callers }}
    - ports:
        - {port: {{ $.Values.callers.firstPort }}, endPort: {{ $.Values.callers.lastPort }}}
        - {port: {{ $.Values.callers.firstDedicatedPort }}, endPort: {{ $.Values.callers.lastDedicatedPort }}}
        {{- range include "warren-gateway.callerServices" . | fromJsonArray }}
        - {port: {{ .targetPort }}}
        {{- end }}
      from:
        - podSelector:
            matchLabels:
              {{- include "warren-gateway.test" . | nindent 14 }}
        {{- toYaml .Values.networkPolicy.callers | nindent 8 }}
    {{- end }}
    - ports:
        - {port: 9100}
      from:
        - podSelector:
            matchLabels:
              {{- include "warren-gateway.test" . | nindent 14 }}
        {{- with .Values.networkPolicy.monitoring }}
        {{- toYaml . | nindent 8 }}
        {{- end }}
{{- end }}
