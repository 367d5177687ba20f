apiVersion: v1
kind: Service
metadata:
  name: {{ include "warren-agent.peers" . }}
  {{- include "warren-agent.annotations" (list $) }}
  labels:
    {{- include "warren-agent.labels" . | nindent 4 }}
    app.kubernetes.io/component: peers
spec:
  clusterIP: None
  # Agents must resolve each other before they can become ready.
  publishNotReadyAddresses: true
  ports:
    - {name: peers, port: 7400, targetPort: peers}
    - {name: metrics, port: 9100, targetPort: metrics}
  selector:
    {{- include "warren-agent.selector" . | nindent 4 }}
