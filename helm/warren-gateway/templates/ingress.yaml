{{- if .Values.ingress.enabled }}
apiVersion: networking.k8s.io/v1
kind: Ingress
metadata:
  name: {{ include "warren-gateway.fullname" . }}
  {{- include "warren-gateway.annotations" (list $ .Values.ingress.annotations) }}
  labels:
    {{- include "warren-gateway.labels" . | nindent 4 }}
spec:
  {{- with .Values.ingress.className }}
  ingressClassName: {{ . }}
  {{- end }}
  {{- with .Values.ingress.tls }}
  tls:
    {{- toYaml . | nindent 4 }}
  {{- end }}
  rules:
    {{- range include "warren-gateway.hosts" . | fromJsonArray }}
    - host: {{ quote . }}
      http:
        paths:
          - path: /
            pathType: Prefix
            backend:
              service:
                name: {{ include "warren-gateway.fullname" $ }}
                port: {name: gateway}
    {{- end }}
{{- end }}
