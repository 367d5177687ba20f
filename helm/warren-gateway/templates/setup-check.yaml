{{- if and .Values.apply.wait (or .Values.autoscaling.enabled (int .Values.replicas)) }}
# Fails the release unless every gateway applies apply.document.
apiVersion: v1
kind: Pod
metadata:
  name: {{ include "warren-gateway.fullname" . | trunc 57 | trimSuffix "-" }}-setup
  labels:
    {{- merge (include "warren-gateway.test" . | fromYaml) .Values.commonLabels | toYaml | nindent 4 }}
  annotations:
    helm.sh/hook: post-install,post-upgrade,post-rollback
    helm.sh/hook-delete-policy: before-hook-creation,hook-succeeded
    helm.sh/hook-output-log-policy: hook-failed
    {{- with .Values.commonAnnotations }}
    {{- toYaml . | nindent 4 }}
    {{- end }}
spec:
  restartPolicy: Never
  {{- include "warren-gateway.podSpec" . | nindent 2 }}
  containers:
    - name: probe
      image: {{ include "warren-gateway.image" . }}
      imagePullPolicy: {{ (include "warren-gateway.imageValues" . | fromYaml).pullPolicy }}
      args:
        - probe
        # Of several gateways, those that lose the race to apply the document succeed when they retry.
        - --wait=15s
        - --metrics={{ include "warren-gateway.metrics" . }}:9100
        - --setup-sha256={{ print (include "warren-gateway.document" .) "\n" | sha256sum }}
      # Puts the errors in the pod's status, where Argo CD and `kubectl describe` show them.
      terminationMessagePolicy: FallbackToLogsOnError
      resources:
        requests: {cpu: 10m, memory: 16Mi}
        limits: {memory: 128Mi}
      securityContext:
        {{- toYaml .Values.securityContext | nindent 8 }}
{{- end }}
