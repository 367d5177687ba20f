{{- with .Values.metrics.serviceMonitor }}
{{- if .enabled }}
apiVersion: monitoring.coreos.com/v1
kind: ServiceMonitor
metadata:
  name: {{ include "warren-gateway.fullname" $ }}
  {{- include "warren-gateway.annotations" (list $) }}
  labels:
    {{- include "warren-gateway.labels" $ | nindent 4 }}
    {{- with .labels }}
    {{- toYaml . | nindent 4 }}
    {{- end }}
spec:
  selector:
    matchLabels:
      {{- include "warren-gateway.selector" $ | nindent 6 }}
      app.kubernetes.io/component: metrics
  endpoints:
    - port: metrics
      interval: {{ .interval }}
      # Dashboards identify a process by `instance`, which would be the pod's changing IP address.
      relabelings:
        - {targetLabel: job, replacement: warren}
        {{- if eq $.Values.store.type "sqlite" }}
        # Each pod is the same gateway under a new name.
        - {targetLabel: instance, replacement: {{ $.Release.Namespace }}/{{ include "warren-gateway.fullname" $ }}}
        - {action: labeldrop, regex: pod}
        {{- else }}
        - sourceLabels: [__meta_kubernetes_namespace, __meta_kubernetes_pod_name]
          separator: /
          targetLabel: instance
        {{- end }}
        {{- with .relabelings }}
        {{- toYaml . | nindent 8 }}
        {{- end }}
      {{- with .metricRelabelings }}
      metricRelabelings:
        {{- toYaml . | nindent 8 }}
      {{- end }}
{{- end }}
{{- end }}
