{{- include "warren-gateway.check" . }}
{{- $sqlite := eq .Values.store.type "sqlite" }}
{{- $drainSeconds := kindIs "invalid" .Values.drainTimeoutSeconds | ternary (ternary 5 30 $sqlite) .Values.drainTimeoutSeconds }}
{{- $callerSecret := include "warren-gateway.callerSecret" . }}
{{- $usesApi := or .Values.publishCa (contains `"cluster":"local"` (toJson .Values.apply.document)) }}
apiVersion: apps/v1
kind: {{ ternary "Deployment" "StatefulSet" $sqlite }}
metadata:
  name: {{ include "warren-gateway.workload" . | base }}
  {{- include "warren-gateway.annotations" (list $) }}
  labels:
    {{- include "warren-gateway.labels" . | nindent 4 }}
spec:
  {{- if not .Values.autoscaling.enabled }}
  replicas: {{ .Values.replicas }}
  {{- end }}
  {{- if $sqlite }}
  strategy:
    # The new pod starts while the old one still serves, and takes over when that releases the data directory.
    rollingUpdate:
      maxUnavailable: 1
      maxSurge: 1
  {{- else }}
  serviceName: {{ include "warren-gateway.ports" . }}
  podManagementPolicy: Parallel
  # Each gateway's revocation journal has to outlive its pod, because a restore of the store stops all pods.
  volumeClaimTemplates:
    - metadata:
        name: data
      spec:
        {{- include "warren-gateway.claimSpec" . | nindent 8 }}
  persistentVolumeClaimRetentionPolicy:
    whenDeleted: {{ ternary "Retain" "Delete" .Values.persistence.keep }}
    whenScaled: Retain
  # Gateways discover new peers every 2 seconds. Wait for that before stopping an old pod.
  minReadySeconds: 5
  {{- end }}
  selector:
    matchLabels:
      {{- include "warren-gateway.selector" . | nindent 6 }}
  template:
    metadata:
      labels:
        {{- merge (include "warren-gateway.selector" . | fromYaml) (dict "checksum/user" (include "warren-gateway.userChecksum" .)) .Values.podLabels .Values.commonLabels | toYaml | nindent 8 }}
      annotations:
        kubectl.kubernetes.io/default-container: gateway
        checksum/config: {{ include "warren-gateway.config" . | sha256sum }}
        {{- with merge (deepCopy .Values.podAnnotations) .Values.commonAnnotations }}
        {{- toYaml . | nindent 8 }}
        {{- end }}
    spec:
      serviceAccountName: {{ include "warren-gateway.serviceAccount" . }}
      {{- include "warren-gateway.podSpec" . | nindent 6 }}
      terminationGracePeriodSeconds: {{ add $drainSeconds 15 }}
      {{- with .Values.priorityClassName }}
      priorityClassName: {{ . }}
      {{- end }}
      {{- include "warren-gateway.initContainers" . | nindent 6 }}
      containers:
        - name: gateway
          image: {{ include "warren-gateway.image" . }}
          imagePullPolicy: {{ (include "warren-gateway.imageValues" . | fromYaml).pullPolicy }}
          args: [gateway]
          env:
            - {name: WARREN_CONFIG, value: /etc/warren/gateway.yaml}
            # A subdirectory, because Warren does not control the permissions of the volume root.
            - {name: WARREN_DATA_DIR, value: /var/lib/warren/gateway}
            - {name: WARREN_LISTEN, value: "[::]:8443"}
            - {name: WARREN_PUBLIC_URL, value: {{ .Values.publicUrl | quote }}}
            - {name: WARREN_METRICS, value: "[::]:9100"}
            - {name: WARREN_INGRESS_HOST, value: {{ .Values.bindAddress | trimAll "[]" | quote }}}
            - {name: WARREN_INGRESS_PORTS, value: "{{ .Values.callers.firstPort }}-{{ .Values.callers.lastPort }}"}
            - {name: WARREN_DEDICATED_PORTS, value: "{{ .Values.callers.firstDedicatedPort }}-{{ .Values.callers.lastDedicatedPort }}"}
            - {name: WARREN_ADVERTISED_HOST, value: {{ .Values.callers.host | default (printf "%s.%s.svc" (include "warren-gateway.ports" .) .Release.Namespace) | quote }}}
            - {name: WARREN_DRAIN_TIMEOUT, value: "{{ $drainSeconds }}s"}
            {{- if $callerSecret }}
            - {name: WARREN_CALLER_CERT, value: /etc/warren/caller/tls.crt}
            - {name: WARREN_CALLER_KEY, value: /etc/warren/caller/tls.key}
            {{- end }}
            {{- with .Values.otlp }}
            {{- if .endpoint }}
            - {name: OTEL_EXPORTER_OTLP_ENDPOINT, value: {{ .endpoint | quote }}}
            - {name: OTEL_TRACES_SAMPLER, value: traceidratio}
            - {name: OTEL_TRACES_SAMPLER_ARG, value: {{ toString .sampleRatio | quote }}}
            {{- if (.caSecret).name }}
            - {name: OTEL_EXPORTER_OTLP_CERTIFICATE, value: /etc/warren/otlp/ca.pem}
            {{- end }}
            {{- if (.headersSecret).name }}
            - name: OTEL_EXPORTER_OTLP_HEADERS
              valueFrom: {secretKeyRef: {name: {{ .headersSecret.name }}, key: {{ .headersSecret.key }}}}
            {{- end }}
            {{- end }}
            {{- end }}
            {{- include "warren-gateway.storeEnv" . | trim | nindent 12 }}
            {{- if not $sqlite }}
            # Peer gateways connect to the pod IP and verify the gateway ID in the certificate.
            - name: POD_IP
              valueFrom:
                fieldRef: {fieldPath: status.podIP}
            - {name: WARREN_INTERNAL_URL, value: "https://{{ ternary "[$(POD_IP)]" "$(POD_IP)" (eq .Values.bindAddress "[::]") }}:8443"}
            {{- end }}
            # Credentials for the CLI: kubectl exec {{ include "warren-gateway.workload" . }} -- warren ...
            - {name: WARREN_API, value: "https://localhost:8443"}
            - {name: WARREN_TOKEN, value: "@{{ if .Values.adminToken.secret }}/etc/warren/admin/token{{ else }}/var/lib/warren/gateway/admin.token{{ end }}"}
            - {name: WARREN_CA, value: /var/lib/warren/gateway/ca.pem}
            {{- with .Values.extraEnv }}
            {{- toYaml . | nindent 12 }}
            {{- end }}
          ports:
            - {name: gateway, containerPort: 8443}
            - {name: metrics, containerPort: 9100}
          livenessProbe:
            httpGet: {path: /livez, port: metrics}
            {{- toYaml .Values.livenessProbe | nindent 12 }}
          readinessProbe:
            httpGet: {path: /readyz, port: metrics}
            {{- toYaml .Values.readinessProbe | nindent 12 }}
          resources:
            {{- toYaml .Values.resources | nindent 12 }}
          securityContext:
            {{- toYaml .Values.securityContext | nindent 12 }}
          volumeMounts:
            - {name: data, mountPath: /var/lib/warren}
            - {name: settings, mountPath: /etc/warren/gateway.yaml, subPath: gateway.yaml, readOnly: true}
            {{- if and (not $sqlite) .Values.store.postgres.caSecret }}
            - {name: store-ca, mountPath: /etc/warren/store, readOnly: true}
            {{- end }}
            {{- if $callerSecret }}
            - {name: caller-certificate, mountPath: /etc/warren/caller, readOnly: true}
            {{- end }}
            {{- if .Values.notify.secret }}
            - {name: notify, mountPath: /etc/warren/notify, readOnly: true}
            {{- end }}
            {{- if .Values.oidc.secret }}
            - {name: oidc, mountPath: /etc/warren/oidc, readOnly: true}
            {{- end }}
            {{- if ((.Values.otlp).caSecret).name }}
            - {name: otlp, mountPath: /etc/warren/otlp, readOnly: true}
            {{- end }}
            - {name: apply, mountPath: /etc/warren/apply, readOnly: true}
            {{- if .Values.apply.secret }}
            - {name: tokens, mountPath: /etc/warren/tokens, readOnly: true}
            {{- end }}
            {{- if .Values.adminToken.secret }}
            - {name: admin, mountPath: /etc/warren/admin, readOnly: true}
            {{- end }}
            {{- if $usesApi }}
            - {name: account, mountPath: /var/run/secrets/kubernetes.io/serviceaccount, readOnly: true}
            {{- end }}
            {{- with .Values.extraVolumeMounts }}
            {{- toYaml . | nindent 12 }}
            {{- end }}
      volumes:
        {{- if $sqlite }}
        - name: data
          persistentVolumeClaim:
            claimName: {{ include "warren-gateway.claim" . }}
        {{- end }}
        - name: settings
          configMap:
            name: {{ include "warren-gateway.fullname" . }}
        {{- if and (not $sqlite) .Values.store.postgres.caSecret }}
        - name: store-ca
          secret:
            secretName: {{ .Values.store.postgres.caSecret }}
            items: [{key: ca.pem, path: ca.pem}]
        {{- end }}
        {{- if $callerSecret }}
        - name: caller-certificate
          secret:
            secretName: {{ $callerSecret }}
            defaultMode: 0440
        {{- end }}
        {{- if .Values.notify.secret }}
        - name: notify
          secret:
            secretName: {{ .Values.notify.secret }}
            defaultMode: 0440
        {{- end }}
        {{- if .Values.oidc.secret }}
        - name: oidc
          secret:
            secretName: {{ .Values.oidc.secret }}
            defaultMode: 0440
        {{- end }}
        {{- if ((.Values.otlp).caSecret).name }}
        - name: otlp
          secret: {secretName: {{ .Values.otlp.caSecret.name }}, items: [{key: {{ .Values.otlp.caSecret.key }}, path: ca.pem}]}
        {{- end }}
        - name: apply
          configMap:
            name: {{ include "warren-gateway.fullname" . }}
            items: [{key: {{ include "warren-gateway.documentKey" . }}, path: setup.yaml}]
        {{- with .Values.apply.secret }}
        - name: tokens
          secret:
            secretName: {{ . }}
            defaultMode: 0440
        {{- end }}
        {{- if .Values.adminToken.secret }}
        - name: admin
          secret:
            secretName: {{ .Values.adminToken.secret }}
            defaultMode: 0440
            items: [{key: {{ .Values.adminToken.key }}, path: token}]
        {{- end }}
        {{- if $usesApi }}
        # A one-hour token for the Kubernetes API.
        - name: account
          projected:
            defaultMode: 0440
            sources:
              - serviceAccountToken: {path: token, expirationSeconds: 3600}
              - configMap: {name: kube-root-ca.crt, items: [{key: ca.crt, path: ca.crt}]}
        {{- end }}
        {{- with .Values.extraVolumes }}
        {{- toYaml . | nindent 8 }}
        {{- end }}
      affinity:
        {{- include "warren-gateway.affinity" . | nindent 8 }}
      {{- if not $sqlite }}
      topologySpreadConstraints:
        {{- include "warren-gateway.topologySpread" . | nindent 8 }}
      {{- end }}
