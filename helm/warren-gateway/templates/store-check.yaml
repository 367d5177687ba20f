{{- $name := include "warren-gateway.fullname" . }}
{{- $postgres := eq .Values.store.type "postgres" }}
{{- /* Both are empty if Helm has no access to the cluster, as with `helm template`. */}}
{{- $onSqlite := lookup "apps/v1" "Deployment" .Release.Namespace $name }}
{{- $onPostgres := lookup "apps/v1" "StatefulSet" .Release.Namespace (trunc 52 $name | trimSuffix "-") }}
{{- $move := and .Values.store.moveFromSqlite (not $onPostgres) }}
{{- if and $postgres $onSqlite (not $onPostgres) (not $move) }}
{{- fail "this release keeps its data in SQLite, and no agent could connect without it; to move the data to PostgreSQL, set store.moveFromSqlite=true" }}
{{- end }}
{{- if and (not $postgres) $onPostgres }}
{{- fail "this release keeps its data in PostgreSQL, and no agent could connect without it; set store.type=postgres" }}
{{- end }}
{{- if and $postgres (or $move .Values.autoscaling.enabled (int .Values.replicas)) }}
# Fails an upgrade to an empty or foreign store before any pod is replaced.
apiVersion: v1
kind: Pod
metadata:
  name: {{ trunc 57 $name | trimSuffix "-" }}-store
  labels:
    {{- merge (dict "app.kubernetes.io/instance" .Release.Name) .Values.podLabels .Values.commonLabels | toYaml | nindent 4 }}
  annotations:
    helm.sh/hook: pre-upgrade
    helm.sh/hook-delete-policy: before-hook-creation,hook-succeeded
    helm.sh/hook-output-log-policy: hook-failed
    {{- with .Values.commonAnnotations }}
    {{- toYaml . | nindent 4 }}
    {{- end }}
spec:
  restartPolicy: Never
  {{- include "warren-gateway.podSpec" . | nindent 2 }}
  {{- include "warren-gateway.initContainers" . | nindent 2 }}
  containers:
    - name: store
      image: {{ include "warren-gateway.image" . }}
      imagePullPolicy: {{ (include "warren-gateway.imageValues" . | fromYaml).pullPolicy }}
      args: [gateway, {{ $move | ternary "--move-from=/var/lib/warren/gateway/gateway.db" "--check-store" }}]
      env:
        - {name: WARREN_DATA_DIR, value: /configmap/{{ include "warren-gateway.caConfigMap" . }}}
        {{- include "warren-gateway.storeEnv" . | trim | nindent 8 }}
        {{- with .Values.config.store_password_file }}
        - {name: WARREN_STORE_PASSWORD_FILE, value: {{ quote . }}}
        {{- end }}
        {{- with .Values.extraEnv }}
        {{- toYaml . | nindent 8 }}
        {{- end }}
      resources:
        {{- toYaml .Values.resources | nindent 8 }}
      securityContext:
        {{- toYaml .Values.securityContext | nindent 8 }}
      volumeMounts:
        - {name: deployment-id, mountPath: /configmap/{{ include "warren-gateway.caConfigMap" . }}}
        {{- if $move }}
        - {name: data, mountPath: /var/lib/warren}
        {{- end }}
        {{- if .Values.store.postgres.caSecret }}
        - {name: store-ca, mountPath: /etc/warren/store}
        {{- end }}
        {{- with .Values.extraVolumeMounts }}
        {{- toYaml . | nindent 8 }}
        {{- end }}
  volumes:
    - {name: deployment-id, configMap: {name: {{ include "warren-gateway.caConfigMap" . }}, optional: true}}
    {{- if $move }}
    - {name: data, persistentVolumeClaim: {claimName: {{ include "warren-gateway.claim" . }}}}
    {{- end }}
    {{- /* Sidecars and init containers may mount volumes that only the gateway's pods have. */}}
    {{- $missing := list }}
    {{- range concat .Values.sidecars .Values.initContainers }}
    {{- range .volumeMounts }}{{ $missing = append $missing .name }}{{ end }}
    {{- end }}
    {{- range .Values.extraVolumes }}{{ $missing = without $missing .name }}{{ end }}
    {{- range without (uniq $missing) "store-ca" (ternary "data" "" (not (not $move))) }}
    - {name: {{ . }}, emptyDir: {}}
    {{- end }}
    {{- with .Values.store.postgres.caSecret }}
    - {name: store-ca, secret: {secretName: {{ . }}}}
    {{- end }}
    {{- with .Values.extraVolumes }}
    {{- toYaml . | nindent 4 }}
    {{- end }}
  {{- if and $move (dig "spec" "replicas" 1 $onSqlite) }}
  # The volume and SQLite's locks work on only one node at a time.
  affinity:
    podAffinity:
      requiredDuringSchedulingIgnoredDuringExecution:
        - topologyKey: kubernetes.io/hostname
          labelSelector:
            matchLabels:
              {{- include "warren-gateway.selector" . | nindent 14 }}
  {{- end }}
{{- end }}
