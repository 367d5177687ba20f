{{- if .Values.networkPolicy.enabled }}
apiVersion: networking.k8s.io/v1
kind: NetworkPolicy
metadata:
  name: {{ include "warren-agent.fullname" . }}
  {{- include "warren-agent.annotations" (list $) }}
  labels:
    {{- include "warren-agent.labels" . | nindent 4 }}
spec:
  podSelector:
    matchLabels:
      {{- include "warren-agent.selector" . | nindent 6 }}
  policyTypes: [Ingress{{ if .Values.networkPolicy.egress }}, Egress{{ end }}]
  ingress:
    - ports:
        - {port: 7400}
      from:
        - podSelector:
            matchLabels:
              {{- include "warren-agent.selector" . | nindent 14 }}
    - ports:
        - {port: 9100}
      from:
        - podSelector:
            matchLabels:
              {{- include "warren-agent.test" . | nindent 14 }}
        {{- with .Values.networkPolicy.monitoring }}
        {{- toYaml . | nindent 8 }}
        {{- end }}
  {{- with .Values.networkPolicy.egress }}
  egress:
    - ports:
        - {port: 53, protocol: UDP}
        - {port: 53, protocol: TCP}
    - ports:
        - {port: 7400}
      to:
        - podSelector:
            matchLabels:
              {{- include "warren-agent.selector" $ | nindent 14 }}
    {{- toYaml . | nindent 4 }}
  {{- end }}
{{- end }}
