apiVersion: v1
kind: Pod
metadata:
  name: {{ include "warren-agent.fullname" . }}-ready
  labels:
    # Distinct labels keep this pod out of the peer Service.
    {{- include "warren-agent.test" . | nindent 4 }}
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
    {{- include "warren-agent.confinedPod" . | nindent 4 }}
  containers:
    {{- range $member := until (int .Values.replicas) }}
    - name: member-{{ $member }}
      image: {{ include "warren-agent.image" $ }}
      imagePullPolicy: {{ $.Values.image.pullPolicy }}
      args: [probe, --metrics, "{{ include "warren-agent.fullname" $ }}-{{ $member }}.{{ include "warren-agent.peers" $ }}:9100"]
      resources:
        requests: {cpu: 10m, memory: 16Mi}
        limits: {memory: 64Mi}
      securityContext:
        {{- include "warren-agent.confined" $ | nindent 8 }}
    {{- end }}
