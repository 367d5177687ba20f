apiVersion: v1
kind: Pod
metadata:
  name: {{ include "warren-gateway.fullname" . | trunc 57 | trimSuffix "-" }}-ready
  labels:
    # Distinct labels keep this pod out of the gateway's Services.
    {{- include "warren-gateway.test" . | nindent 4 }}
  annotations:
    helm.sh/hook: test
    helm.sh/hook-delete-policy: before-hook-creation,hook-succeeded
spec:
  restartPolicy: Never
  automountServiceAccountToken: false
  enableServiceLinks: false
  {{- with .Values.image.pullSecrets }}
  imagePullSecrets:
    {{- range . }}
    - name: {{ . }}
    {{- end }}
  {{- end }}
  securityContext:
    {{- include "warren-gateway.confinedPod" . | nindent 4 }}
  containers:
    - name: probe
      image: {{ include "warren-gateway.image" . }}
      imagePullPolicy: {{ .Values.image.pullPolicy }}
      args: [probe, --metrics, "{{ include "warren-gateway.metrics" . }}:9100"]
      resources:
        requests: {cpu: 10m, memory: 16Mi}
        limits: {memory: 64Mi}
      securityContext:
        {{- include "warren-gateway.confined" . | nindent 8 }}
