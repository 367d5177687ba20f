apiVersion: v1
kind: Pod
metadata:
  name: {{ include "warren-gateway.fullname" . | trunc 58 | trimSuffix "-" }}-test
  labels:
    {{- merge (include "warren-gateway.test" . | fromYaml) .Values.commonLabels | toYaml | nindent 4 }}
  annotations:
    helm.sh/hook: test
    # The pod stays, so that `helm test --logs` can read it.
    helm.sh/hook-delete-policy: before-hook-creation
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
        - --wait={{ .Values.test.waitSeconds }}s
        - --metrics={{ include "warren-gateway.metrics" . }}:9100
        {{- if .Values.test.resources }}
        - --resources
        - --setup-sha256={{ print (include "warren-gateway.document" .) "\n" | sha256sum }}
        {{- if or .Values.networkPolicy.callers (not .Values.networkPolicy.enabled) }}
        {{- range include "warren-gateway.callerServices" . | fromJsonArray }}
        - --connect={{ .name }}:{{ .port }}
        {{- end }}
        {{- end }}
        {{- end }}
      resources:
        requests: {cpu: 10m, memory: 16Mi}
        limits: {memory: 128Mi}
      securityContext:
        {{- toYaml .Values.securityContext | nindent 8 }}
