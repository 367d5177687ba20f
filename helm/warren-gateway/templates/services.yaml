apiVersion: v1
kind: Service
metadata:
  name: {{ include "warren-gateway.fullname" . }}
  {{- include "warren-gateway.annotations" (list $ .Values.service.annotations) }}
  labels:
    {{- include "warren-gateway.labels" . | nindent 4 }}
spec:
  type: {{ include "warren-gateway.serviceType" . }}
  {{- with .Values.service.loadBalancerClass }}
  loadBalancerClass: {{ . }}
  {{- end }}
  {{- with .Values.service.externalTrafficPolicy }}
  externalTrafficPolicy: {{ . }}
  {{- end }}
  {{- with .Values.service.loadBalancerSourceRanges }}
  loadBalancerSourceRanges:
    {{- toYaml . | nindent 4 }}
  {{- end }}
  ports:
    - {name: gateway, port: {{ .Values.service.port }}, targetPort: gateway, appProtocol: https{{ with .Values.service.nodePort }}, nodePort: {{ . }}{{ end }}}
  selector:
    {{- include "warren-gateway.selector" . | nindent 4 }}
---
apiVersion: v1
kind: Service
metadata:
  name: {{ include "warren-gateway.metrics" . }}
  {{- include "warren-gateway.annotations" (list $) }}
  labels:
    {{- include "warren-gateway.labels" . | nindent 4 }}
    app.kubernetes.io/component: metrics
spec:
  clusterIP: None
  # Scrape pods that are not ready as well.
  publishNotReadyAddresses: true
  ports:
    - {name: metrics, port: 9100, targetPort: metrics}
  selector:
    {{- include "warren-gateway.selector" . | nindent 4 }}
---
# Resolves to the ready pods, so that callers can reach ports that no Service lists.
apiVersion: v1
kind: Service
metadata:
  name: {{ include "warren-gateway.ports" . }}
  {{- include "warren-gateway.annotations" (list $) }}
  labels:
    {{- include "warren-gateway.labels" . | nindent 4 }}
    app.kubernetes.io/component: callers
spec:
  clusterIP: None
  selector:
    {{- include "warren-gateway.selector" . | nindent 4 }}
{{- range include "warren-gateway.callerServices" . | fromJsonArray }}
---
apiVersion: v1
kind: Service
metadata:
  name: {{ quote .name }}
  {{- include "warren-gateway.annotations" (list $ .annotations) }}
  labels:
    {{- include "warren-gateway.labels" $ | nindent 4 }}
    app.kubernetes.io/component: callers
spec:
  type: {{ default "ClusterIP" .type }}
  ports:
    - {name: resource, port: {{ .port }}, targetPort: {{ .targetPort }}}
  selector:
    {{- include "warren-gateway.selector" $ | nindent 4 }}
{{- end }}
