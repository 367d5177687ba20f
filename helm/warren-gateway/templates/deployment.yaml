{{- include "warren-gateway.check" . }}
{{- $sqlite := eq .Values.store.type "sqlite" }}
apiVersion: apps/v1
kind: Deployment
metadata:
  name: {{ include "warren-gateway.fullname" . }}
  labels:
    {{- include "warren-gateway.labels" . | nindent 4 }}
spec:
  {{- if not .Values.autoscaling.enabled }}
  replicas: {{ .Values.replicas }}
  {{- end }}
  {{- if $sqlite }}
  strategy:
    # Only one pod can use the SQLite file at a time.
    type: Recreate
  {{- else }}
  strategy:
    rollingUpdate:
      maxUnavailable: 0
      maxSurge: 1
  # Gateways discover new peers every 2 seconds. Wait for that before stopping an old pod.
  minReadySeconds: 5
  {{- end }}
  selector:
    matchLabels:
      {{- include "warren-gateway.selector" . | nindent 6 }}
  template:
    metadata:
      labels:
        {{- include "warren-gateway.selector" . | nindent 8 }}
        {{- with .Values.podLabels }}
        {{- toYaml . | nindent 8 }}
        {{- end }}
      annotations:
        kubectl.kubernetes.io/default-container: gateway
        checksum/config: {{ toJson .Values.config | sha256sum }}
        {{- with .Values.podAnnotations }}
        {{- toYaml . | nindent 8 }}
        {{- end }}
    spec:
      serviceAccountName: {{ include "warren-gateway.serviceAccount" . }}
      automountServiceAccountToken: false
      # Service link variables can collide with Warren's own WARREN_* variables.
      enableServiceLinks: false
      terminationGracePeriodSeconds: {{ add .Values.shutdownDelaySeconds .Values.drainTimeoutSeconds 15 }}
      {{- with .Values.priorityClassName }}
      priorityClassName: {{ . }}
      {{- end }}
      {{- with .Values.image.pullSecrets }}
      imagePullSecrets:
        {{- range . }}
        - name: {{ . }}
        {{- end }}
      {{- end }}
      securityContext:
        {{- include "warren-gateway.confinedPod" . | nindent 8 }}
        fsGroup: 65532
        # Otherwise every mount makes the key files group-readable, and Warren refuses to load them.
        fsGroupChangePolicy: OnRootMismatch
      containers:
        - name: gateway
          image: {{ include "warren-gateway.image" . }}
          imagePullPolicy: {{ .Values.image.pullPolicy }}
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
            - {name: WARREN_DRAIN_TIMEOUT, value: "{{ .Values.drainTimeoutSeconds }}s"}
            {{- if .Values.callerCertificate.secret }}
            - {name: WARREN_CALLER_CERT, value: /etc/warren/caller/tls.crt}
            - {name: WARREN_CALLER_KEY, value: /etc/warren/caller/tls.key}
            {{- end }}
            {{- with .Values.otlp }}
            {{- if .endpoint }}
            - {name: WARREN_OTLP_ENDPOINT, value: {{ .endpoint | quote }}}
            - {name: WARREN_OTLP_SAMPLE_RATIO, value: {{ toString .sampleRatio | quote }}}
            {{- if (.caSecret).name }}
            - {name: WARREN_OTLP_CA, value: /etc/warren/otlp/ca.pem}
            {{- end }}
            {{- if (.headersSecret).name }}
            # Header values are read from files, so a rotated token takes effect without a restart.
            - name: WARREN_OTLP_HEADERS
              value: "{{ range $index, $name := keys (.headersSecret).keys | sortAlpha }}{{ if $index }},{{ end }}{{ $name }}=@/etc/warren/otlp/headers/{{ $name }}{{ end }}"
            {{- end }}
            {{- end }}
            {{- end }}
            {{- with .Values.operatorKey }}
            {{- if .secret }}
            - name: WARREN_OPERATOR_KEY
              valueFrom:
                secretKeyRef: {name: {{ .secret }}, key: {{ .key }}}
            {{- end }}
            {{- end }}
            {{- if not $sqlite }}
            # Peer gateways connect to the pod IP and verify the gateway ID in the certificate.
            - name: POD_IP
              valueFrom:
                fieldRef: {fieldPath: status.podIP}
            - {name: WARREN_INTERNAL_URL, value: "https://{{ ternary "[$(POD_IP)]" "$(POD_IP)" (eq .Values.bindAddress "[::]") }}:8443"}
            {{- with .Values.store.postgres }}
            - {name: WARREN_STORE, value: {{ .url | quote }}}
            {{- if .passwordSecret }}
            - name: WARREN_STORE_PASSWORD
              valueFrom:
                secretKeyRef: {name: {{ .passwordSecret }}, key: {{ .passwordKey }}}
            {{- end }}
            {{- end }}
            {{- end }}
            # Credentials for the CLI: kubectl exec deployment/{{ include "warren-gateway.fullname" . }} -- warren ...
            - {name: WARREN_API, value: "https://localhost:8443"}
            - {name: WARREN_TOKEN, value: "@/var/lib/warren/gateway/admin.token"}
            - {name: WARREN_CA, value: /var/lib/warren/gateway/ca.pem}
          ports:
            - {name: gateway, containerPort: 8443}
            - {name: metrics, containerPort: 9100}
          livenessProbe:
            httpGet: {path: /livez, port: metrics}
            periodSeconds: 10
            failureThreshold: 6
          readinessProbe:
            httpGet: {path: /readyz, port: metrics}
            periodSeconds: 2
            failureThreshold: 1
          {{- if .Values.shutdownDelaySeconds }}
          lifecycle:
            preStop:
              # Keep serving until the pod is removed from Service endpoints. SIGTERM follows.
              sleep:
                seconds: {{ .Values.shutdownDelaySeconds }}
          {{- end }}
          resources:
            {{- toYaml .Values.resources | nindent 12 }}
          securityContext:
            {{- include "warren-gateway.confined" . | nindent 12 }}
          volumeMounts:
            - {name: data, mountPath: /var/lib/warren}
            - {name: settings, mountPath: /etc/warren/gateway.yaml, subPath: gateway.yaml, readOnly: true}
            {{- if and (not $sqlite) .Values.store.postgres.caSecret }}
            - {name: store-ca, mountPath: /etc/warren/store, readOnly: true}
            {{- end }}
            {{- if .Values.callerCertificate.secret }}
            - {name: caller-certificate, mountPath: /etc/warren/caller, readOnly: true}
            {{- end }}
            {{- if .Values.notify.secret }}
            - {name: notify, mountPath: /etc/warren/notify, readOnly: true}
            {{- end }}
            {{- if .Values.oidc.secret }}
            - {name: oidc, mountPath: /etc/warren/oidc, readOnly: true}
            {{- end }}
            {{- if include "warren-gateway.otlpSecrets" . }}
            - {name: otlp, mountPath: /etc/warren/otlp, readOnly: true}
            {{- end }}
      volumes:
        - name: data
          {{- if $sqlite }}
          persistentVolumeClaim:
            claimName: {{ include "warren-gateway.claim" . }}
          {{- else }}
          emptyDir:
            # Leaves room for two versions of the local copy of the store.
            sizeLimit: 1Gi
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
        {{- if .Values.callerCertificate.secret }}
        - name: caller-certificate
          secret:
            secretName: {{ .Values.callerCertificate.secret }}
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
        {{- if include "warren-gateway.otlpSecrets" . }}
        - name: otlp
          projected:
            defaultMode: 0440
            sources:
              {{- with .Values.otlp.caSecret }}
              {{- if .name }}
              - secret: {name: {{ .name }}, items: [{key: {{ .key }}, path: ca.pem}]}
              {{- end }}
              {{- end }}
              {{- with .Values.otlp.headersSecret }}
              {{- if .name }}
              - secret:
                  name: {{ .name }}
                  items:
                    {{- range $name, $key := .keys }}
                    - {key: {{ $key }}, path: headers/{{ $name }}}
                    {{- end }}
              {{- end }}
              {{- end }}
        {{- end }}
      {{- with .Values.nodeSelector }}
      nodeSelector:
        {{- toYaml . | nindent 8 }}
      {{- end }}
      {{- with .Values.tolerations }}
      tolerations:
        {{- toYaml . | nindent 8 }}
      {{- end }}
      {{- with .Values.affinity }}
      affinity:
        {{- toYaml . | nindent 8 }}
      {{- end }}
      {{- if not $sqlite }}
      topologySpreadConstraints:
        {{- range $key := list "kubernetes.io/hostname" "topology.kubernetes.io/zone" }}
        - maxSkew: 1
          topologyKey: {{ $key }}
          whenUnsatisfiable: ScheduleAnyway
          labelSelector:
            matchLabels:
              {{- include "warren-gateway.selector" $ | nindent 14 }}
          # Ignore pods from the previous revision during an upgrade.
          matchLabelKeys: [pod-template-hash]
        {{- end }}
      {{- end }}
