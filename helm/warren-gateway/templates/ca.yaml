{{- if .Values.publishCa }}
# The gateway writes its CA certificate here, as ca.pem. The certificate is public, so any pod may read it.
apiVersion: v1
kind: ConfigMap
metadata:
  name: {{ include "warren-gateway.caConfigMap" . }}
  {{- include "warren-gateway.annotations" (list $) }}
  labels:
    {{- include "warren-gateway.labels" . | nindent 4 }}
---
apiVersion: rbac.authorization.k8s.io/v1
kind: Role
metadata:
  name: {{ include "warren-gateway.caConfigMap" . }}-writer
  {{- include "warren-gateway.annotations" (list $) }}
  labels:
    {{- include "warren-gateway.labels" . | nindent 4 }}
rules:
  - apiGroups: [""]
    resources: [configmaps]
    resourceNames: [{{ include "warren-gateway.caConfigMap" . }}]
    verbs: [get, patch]
---
apiVersion: rbac.authorization.k8s.io/v1
kind: RoleBinding
metadata:
  name: {{ include "warren-gateway.caConfigMap" . }}-writer
  {{- include "warren-gateway.annotations" (list $) }}
  labels:
    {{- include "warren-gateway.labels" . | nindent 4 }}
roleRef:
  apiGroup: rbac.authorization.k8s.io
  kind: Role
  name: {{ include "warren-gateway.caConfigMap" . }}-writer
subjects:
  - {kind: ServiceAccount, name: {{ include "warren-gateway.serviceAccount" . }}, namespace: {{ quote .Release.Namespace }}}
---
apiVersion: rbac.authorization.k8s.io/v1
kind: Role
metadata:
  name: {{ include "warren-gateway.caConfigMap" . }}-reader
  {{- include "warren-gateway.annotations" (list $) }}
  labels:
    {{- include "warren-gateway.labels" . | nindent 4 }}
rules:
  - apiGroups: [""]
    resources: [configmaps]
    resourceNames: [{{ include "warren-gateway.caConfigMap" . }}]
    verbs: [get]
---
apiVersion: rbac.authorization.k8s.io/v1
kind: RoleBinding
metadata:
  name: {{ include "warren-gateway.caConfigMap" . }}-reader
  {{- include "warren-gateway.annotations" (list $) }}
  labels:
    {{- include "warren-gateway.labels" . | nindent 4 }}
roleRef:
  apiGroup: rbac.authorization.k8s.io
  kind: Role
  name: {{ include "warren-gateway.caConfigMap" . }}-reader
subjects:
  - {kind: Group, name: "system:serviceaccounts", apiGroup: rbac.authorization.k8s.io}
{{- end }}
