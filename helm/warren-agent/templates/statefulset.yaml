{{- include "warren-agent.check" . }}
{{- $usesApi := or .Values.leaveOnScaleDown .Values.ca.publishedConfigMap }}
apiVersion: apps/v1
kind: StatefulSet
metadata:
  name: {{ include "warren-agent.fullname" . }}
  {{- include "warren-agent.annotations" (list $) }}
  labels:
    {{- include "warren-agent.labels" . | nindent 4 }}
spec:
  replicas: {{ .Values.replicas }}
  serviceName: {{ include "warren-agent.peers" . }}
  # Agents need a quorum to start, so pods are created in parallel. Updates still roll one pod at a time.
  podManagementPolicy: Parallel
  updateStrategy:
    type: RollingUpdate
    rollingUpdate:
      partition: {{ .Values.updatePartition }}
  # An agent is ready once it has caught up. This gives a new one time to become a voter as well.
  minReadySeconds: 10
  persistentVolumeClaimRetentionPolicy:
    whenScaled: {{ .Values.persistence.whenScaled }}
    whenDeleted: {{ .Values.persistence.whenDeleted }}
  selector:
    matchLabels:
      {{- include "warren-agent.selector" . | nindent 6 }}
  template:
    metadata:
      labels:
        {{- merge (include "warren-agent.selector" . | fromYaml) .Values.podLabels .Values.commonLabels | toYaml | nindent 8 }}
      annotations:
        kubectl.kubernetes.io/default-container: agent
        checksum/config: {{ toJson (list .Values.config .Values.ca.pem) | sha256sum }}
        {{- with merge (deepCopy .Values.podAnnotations) .Values.commonAnnotations }}
        {{- toYaml . | nindent 8 }}
        {{- end }}
    spec:
      serviceAccountName: {{ include "warren-agent.serviceAccount" . }}
      {{- include "warren-agent.podSpec" . | nindent 6 }}
      # No preStop hook is needed: on SIGTERM, the agent notifies the gateway and drains.
      terminationGracePeriodSeconds: {{ add .Values.drainTimeoutSeconds (ternary 30 15 .Values.leaveOnScaleDown) }}
      {{- with .Values.priorityClassName }}
      priorityClassName: {{ . }}
      {{- end }}
      {{- include "warren-agent.initContainers" . | nindent 6 }}
      containers:
        - name: agent
          image: {{ include "warren-agent.image" . }}
          imagePullPolicy: {{ (include "warren-agent.imageValues" . | fromYaml).pullPolicy }}
          args: [agent]
          env:
            - name: NAME
              valueFrom:
                fieldRef: {fieldPath: metadata.name}
            - {name: WARREN_URL, value: {{ join "," .Values.gateways | quote }}}
            - {name: WARREN_CONFIG, value: /etc/warren/agent.yaml}
            # A subdirectory, because Warren does not control the permissions of the volume root.
            - {name: WARREN_DATA_DIR, value: /var/lib/warren/agent}
            - {name: WARREN_PEER_LISTEN, value: "{{ .Values.bindAddress }}:7400"}
            # A DNS name, because the pod IP changes on restart.
            - {name: WARREN_PEER_ADVERTISE, value: "$(NAME).{{ include "warren-agent.peers" . }}.{{ .Release.Namespace }}.svc.{{ .Values.clusterDomain }}:7400"}
            - {name: WARREN_METRICS, value: "{{ .Values.bindAddress }}:9100"}
            - {name: WARREN_DRAIN_TIMEOUT, value: "{{ .Values.drainTimeoutSeconds }}s"}
            - {name: REGISTRATION_JWT, value: "@/run/secrets/warren/token"}
            {{- with .Values.ca.fingerprint }}
            - {name: WARREN_CA_FINGERPRINT, value: {{ quote . }}}
            {{- end }}
            {{- with .Values.ca.publishedConfigMap }}
            - {name: WARREN_CA_CONFIG_MAP, value: {{ contains "/" . | ternary . (print $.Release.Namespace "/" .) | quote }}}
            {{- end }}
            {{- if or .Values.ca.pem .Values.ca.configMap .Values.ca.secret }}
            - {name: WARREN_CA, value: /etc/warren/ca/ca.pem}
            {{- end }}
            {{- if or .Values.siteKey.secret .Values.siteKey.value }}
            - {name: WARREN_SITE_KEY, value: /etc/warren/site/site.key}
            {{- end }}
            {{- if .Values.leaveOnScaleDown }}
            - {name: WARREN_POD, value: "{{ .Release.Namespace }}/$(NAME)"}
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
            {{- with .Values.extraEnv }}
            {{- toYaml . | nindent 12 }}
            {{- end }}
          ports:
            - {name: peers, containerPort: 7400}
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
            - {name: settings, mountPath: /etc/warren/agent.yaml, subPath: agent.yaml, readOnly: true}
            - {name: token, mountPath: /run/secrets/warren, readOnly: true}
            {{- if or .Values.ca.pem .Values.ca.configMap .Values.ca.secret }}
            - {name: ca, mountPath: /etc/warren/ca, readOnly: true}
            {{- end }}
            {{- if or .Values.siteKey.secret .Values.siteKey.value }}
            - {name: site-key, mountPath: /etc/warren/site, readOnly: true}
            {{- end }}
            {{- if $usesApi }}
            - {name: account, mountPath: /var/run/secrets/kubernetes.io/serviceaccount, readOnly: true}
            {{- end }}
            {{- if ((.Values.otlp).caSecret).name }}
            - {name: otlp, mountPath: /etc/warren/otlp, readOnly: true}
            {{- end }}
            {{- with .Values.extraVolumeMounts }}
            {{- toYaml . | nindent 12 }}
            {{- end }}
      volumes:
        {{- if not .Values.persistence.enabled }}
        - name: data
          emptyDir:
            sizeLimit: {{ .Values.persistence.size }}
        {{- end }}
        {{- with .Values.siteKey }}
        {{- if or .secret .value }}
        - name: site-key
          secret:
            secretName: {{ .secret | default (printf "%s-site-key" (include "warren-agent.fullname" $)) }}
            defaultMode: 0440
            items: [{key: {{ .key }}, path: site.key}]
        {{- end }}
        {{- end }}
        - name: settings
          configMap:
            name: {{ include "warren-agent.fullname" . }}
            items: [{key: agent.yaml, path: agent.yaml}]
        {{- if or .Values.token.value .Values.token.secret }}
        - name: token
          secret:
            secretName: {{ include "warren-agent.tokenSecret" . }}
            items: [{key: {{ .Values.token.key }}, path: token}]
            # The Secret can be deleted after all agents have enrolled.
            optional: true
        {{- else }}
        # The gateway accepts this token for enrollment. The Kubernetes API does not accept it.
        - name: token
          projected:
            defaultMode: 0440
            sources:
              - serviceAccountToken: {path: token, audience: {{ quote .Values.token.audience }}, expirationSeconds: 600}
        {{- end }}
        {{- with .Values.ca }}
        {{- if .secret }}
        - name: ca
          secret:
            secretName: {{ .secret }}
            items: [{key: {{ .key }}, path: ca.pem}]
        {{- else if or .pem .configMap }}
        - name: ca
          configMap:
            name: {{ default (include "warren-agent.fullname" $) .configMap }}
            items: [{key: {{ ternary .key "ca.pem" (not (empty .configMap)) }}, path: ca.pem}]
        {{- end }}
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
        {{- if ((.Values.otlp).caSecret).name }}
        - name: otlp
          secret: {secretName: {{ .Values.otlp.caSecret.name }}, items: [{key: {{ .Values.otlp.caSecret.key }}, path: ca.pem}]}
        {{- end }}
        {{- with .Values.extraVolumes }}
        {{- toYaml . | nindent 8 }}
        {{- end }}
      affinity:
        {{- if .Values.affinity }}
        {{- toYaml .Values.affinity | nindent 8 }}
        {{- else }}
        podAntiAffinity:
          {{- if eq .Values.podAntiAffinity "required" }}
          requiredDuringSchedulingIgnoredDuringExecution:
            - topologyKey: kubernetes.io/hostname
              labelSelector:
                matchLabels:
                  {{- include "warren-agent.selector" . | nindent 18 }}
          {{- else }}
          preferredDuringSchedulingIgnoredDuringExecution:
            - weight: 100
              podAffinityTerm:
                topologyKey: kubernetes.io/hostname
                labelSelector:
                  matchLabels:
                    {{- include "warren-agent.selector" . | nindent 20 }}
          {{- end }}
        {{- end }}
      topologySpreadConstraints:
        {{- include "warren-agent.topologySpread" . | nindent 8 }}
  {{- if .Values.persistence.enabled }}
  volumeClaimTemplates:
    - metadata:
        name: data
        labels:
          {{- include "warren-agent.selector" . | nindent 10 }}
      spec:
        accessModes: [ReadWriteOnce]
        {{- with .Values.persistence.storageClass }}
        storageClassName: {{ . }}
        {{- end }}
        resources:
          requests:
            storage: {{ .Values.persistence.size }}
  {{- end }}
