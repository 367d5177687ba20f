{{- /* The sample runs with the image and the security settings of the agents. */}}
{{- with index .Subcharts "warren-agent" }}
{{- $labels := printf "{app.kubernetes.io/name: warren-sample, app.kubernetes.io/instance: %q}" .Release.Name }}
apiVersion: apps/v1
kind: Deployment
metadata:
  name: warren-sample
  labels: {{ $labels }}
spec:
  selector:
    matchLabels: {{ $labels }}
  template:
    metadata:
      labels: {{ $labels }}
    spec:
      {{- include "warren-agent.podSpec" . | nindent 6 }}
      containers:
        - name: web
          image: {{ include "warren-agent.image" . }}
          imagePullPolicy: {{ (include "warren-agent.imageValues" . | fromYaml).pullPolicy }}
          args: [demo, "--sample-server=[::]:8080"]
          readinessProbe:
            httpGet: {port: 8080}
            periodSeconds: 2
          resources:
            requests: {cpu: 10m, memory: 16Mi}
            limits: {memory: 128Mi}
          securityContext:
            {{- toYaml .Values.securityContext | nindent 12 }}
---
apiVersion: v1
kind: Service
metadata:
  name: warren-sample
  labels: {{ $labels }}
spec:
  ports: [{port: 8080}]
  selector: {{ $labels }}
{{- end }}
