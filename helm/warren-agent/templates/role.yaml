{{- if .Values.leaveOnScaleDown }}
# A terminating pod reads its StatefulSet to detect a scale-down, and whether any other pod is ready.
apiVersion: rbac.authorization.k8s.io/v1
kind: Role
metadata:
  name: {{ include "warren-agent.fullname" . }}
  {{- include "warren-agent.annotations" (list $) }}
  labels:
    {{- include "warren-agent.labels" . | nindent 4 }}
rules:
  - apiGroups: [apps]
    resources: [statefulsets]
    resourceNames: [{{ include "warren-agent.fullname" . | quote }}]
    verbs: [get]
---
apiVersion: rbac.authorization.k8s.io/v1
kind: RoleBinding
metadata:
  name: {{ include "warren-agent.fullname" . }}
  {{- include "warren-agent.annotations" (list $) }}
  labels:
    {{- include "warren-agent.labels" . | nindent 4 }}
roleRef:
  apiGroup: rbac.authorization.k8s.io
  kind: Role
  name: {{ include "warren-agent.fullname" . }}
subjects:
  - kind: ServiceAccount
    name: {{ include "warren-agent.serviceAccount" . }}
    namespace: {{ quote .Release.Namespace }}
{{- end }}
