apiVersion: v1
kind: Pod
metadata:
  name: {{ include "warren-agent.fullname" . | trunc 58 | trimSuffix "-" }}-test
  labels:
    {{- merge (include "warren-agent.test" . | fromYaml) .Values.commonLabels | toYaml | nindent 4 }}
  annotations:
    helm.sh/hook: test
    # The pod stays, so that `helm test --logs` can read it.
    helm.sh/hook-delete-policy: before-hook-creation
    {{- with .Values.commonAnnotations }}
    {{- toYaml . | nindent 4 }}
    {{- end }}
spec:
  restartPolicy: Never
  {{- include "warren-agent.podSpec" . | nindent 2 }}
  containers:
    - name: probe
      image: {{ include "warren-agent.image" . }}
      imagePullPolicy: {{ (include "warren-agent.imageValues" . | fromYaml).pullPolicy }}
      args:
        - probe
        - --wait={{ .Values.test.waitSeconds }}s
        {{- range until (int .Values.replicas) }}
        - --metrics={{ include "warren-agent.fullname" $ }}-{{ . }}.{{ include "warren-agent.peers" $ }}:9100
        {{- end }}
        {{- if .Values.test.resources }}
        - --resources
        {{- end }}
        {{- range .Values.test.connect }}
        - --connect={{ . }}
        {{- end }}
      resources:
        requests: {cpu: 10m, memory: 16Mi}
        limits: {memory: 128Mi}
      securityContext:
        {{- toYaml .Values.securityContext | nindent 8 }}
