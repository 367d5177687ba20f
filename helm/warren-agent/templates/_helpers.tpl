{{- define "warren-agent.name" -}}
{{- /* As a subchart, the name is the alias, such as siteA or site_a. */}}
{{- default (lower .Chart.Name | replace "_" "-") .Values.nameOverride | trunc 63 | trimSuffix "-" }}
{{- end }}

{{/* A pod's revision label is this name plus 11 characters, and must not exceed 63. */}}
{{- define "warren-agent.fullname" -}}
{{- if .Values.fullnameOverride }}
{{- .Values.fullnameOverride | trunc 52 | trimSuffix "-" }}
{{- else if contains (include "warren-agent.name" .) .Release.Name }}
{{- .Release.Name | replace "." "-" | trunc 52 | trimSuffix "-" }}
{{- else }}
{{- printf "%s-%s" .Release.Name (include "warren-agent.name" .) | replace "." "-" | trunc 52 | trimSuffix "-" }}
{{- end }}
{{- end }}

{{- define "warren-agent.selector" -}}
app.kubernetes.io/name: {{ include "warren-agent.name" . }}
app.kubernetes.io/instance: {{ quote .Release.Name }}
{{- end }}

{{/* Labels of the `helm test` pod. They keep it out of the Services, and admit it to the metrics port. */}}
{{- define "warren-agent.test" -}}
app.kubernetes.io/name: {{ printf "%s-test" (include "warren-agent.name" . | trunc 58 | trimSuffix "-") }}
app.kubernetes.io/instance: {{ quote .Release.Name }}
{{- end }}

{{/* commonLabels can replace the defaults, but not the labels that selectors use. */}}
{{- define "warren-agent.labels" -}}
{{- $chart := printf "%s-%s" .Chart.Name .Chart.Version | replace "+" "_" }}
{{- $defaults := dict "helm.sh/chart" $chart "app.kubernetes.io/version" .Chart.AppVersion "app.kubernetes.io/managed-by" .Release.Service "app.kubernetes.io/part-of" "warren" }}
{{- toYaml (merge (include "warren-agent.selector" . | fromYaml) (omit .Values.commonLabels "app.kubernetes.io/component") $defaults) }}
{{- end }}

{{/* An object's `annotations` key, if it has any. Takes a list of the root context and, optionally, the object's own. */}}
{{- define "warren-agent.annotations" -}}
{{- $own := gt (len .) 1 | ternary (last .) nil | default dict }}
{{- with merge (deepCopy $own) (first .).Values.commonAnnotations }}
  annotations:
    {{- toYaml . | nindent 4 }}
{{- end }}
{{- end }}

{{/* Sidecars are init containers that keep running, so that they start first and outlast the drain. */}}
{{- define "warren-agent.initContainers" -}}
{{- $containers := list }}
{{- range .Values.sidecars }}{{ $containers = append $containers (merge (dict "restartPolicy" "Always") .) }}{{ end }}
{{- with concat $containers .Values.initContainers -}}
initContainers:
  {{- toYaml . | nindent 2 }}
{{- end }}
{{- end }}

{{- define "warren-agent.serviceAccount" -}}
{{- .Values.serviceAccount.name | default (ternary (include "warren-agent.fullname" .) "default" .Values.serviceAccount.create) }}
{{- end }}

{{- define "warren-agent.image" -}}
{{- $image := include "warren-agent.imageValues" . | fromYaml }}
{{- $image.repository }}:{{ default .Chart.AppVersion $image.tag }}{{ with $image.digest }}@{{ . }}{{ end }}
{{- end }}

{{- define "warren-agent.imageValues" -}}
{{- toYaml (mergeOverwrite (deepCopy .Values.image) (((.Values.global).warren).image | default dict)) }}
{{- end }}

{{/* The fields that all pods share: where they may run, as whom, and how they resolve names. */}}
{{- define "warren-agent.podSpec" -}}
automountServiceAccountToken: false
# Service link variables can collide with Warren's own WARREN_* variables.
enableServiceLinks: false
{{- with (include "warren-agent.imageValues" . | fromYaml).pullSecrets }}
imagePullSecrets:
  {{- range . }}
  - name: {{ . }}
  {{- end }}
{{- end }}
{{- $context := deepCopy .Values.podSecurityContext }}
{{- if .Capabilities.APIVersions.Has "security.openshift.io/v1" }}
{{- range $key := list "runAsUser" "runAsGroup" "fsGroup" }}
{{- if eq (int (get $context $key)) 65532 }}{{ $_ := unset $context $key }}{{ end }}
{{- end }}
{{- end }}
securityContext:
  {{- toYaml $context | nindent 2 }}
{{- range $key, $value := pick .Values "nodeSelector" "tolerations" "hostAliases" "dnsPolicy" "dnsConfig" }}
{{- if $value }}
{{ toYaml (dict $key $value) }}
{{- end }}
{{- end }}
{{- end }}

{{/* Gives each constraint without a labelSelector one that selects this release's pods. */}}
{{- define "warren-agent.topologySpread" -}}
{{- $selector := dict "labelSelector" (dict "matchLabels" (include "warren-agent.selector" . | fromYaml)) }}
{{- $constraints := list }}
{{- range .Values.topologySpreadConstraints }}
{{- $constraints = append $constraints (hasKey . "labelSelector" | ternary . (merge (deepCopy .) $selector)) }}
{{- end }}
{{- toYaml $constraints }}
{{- end }}

{{- define "warren-agent.peers" -}}
{{ include "warren-agent.fullname" . }}-peers
{{- end }}

{{- define "warren-agent.tokenSecret" -}}
{{- default (printf "%s-token" (include "warren-agent.fullname" .)) .Values.token.secret }}
{{- end }}

{{/* Checks combinations of values. values.schema.json checks their types. */}}
{{- define "warren-agent.check" -}}
{{- if not .Values.gateways }}
{{- fail "gateways is required: set it to a list of gateway URLs, such as [https://gateway.example.com]" }}
{{- end }}
{{- if not (or (.Values.config.egress).allow .Values.config.app) }}
{{- fail "config.egress is required: set config.egress.allow to the destinations that the agents may connect to, such as [db.corp:5432], or to ['*']" }}
{{- end }}
{{- if and .Values.token.value .Values.token.secret }}
{{- fail "set only one of token.value and token.secret" }}
{{- end }}
{{- if and .Values.siteKey.value .Values.siteKey.secret }}
{{- fail "set only one of siteKey.value and siteKey.secret" }}
{{- end }}
{{- with .Values.ca }}
{{- if gt (len (compact (list .pem .configMap .secret .fingerprint .publishedConfigMap))) 1 }}
{{- fail "set only one of ca.pem, ca.configMap, ca.secret, ca.fingerprint and ca.publishedConfigMap" }}
{{- end }}
{{- end }}
{{- if and .Values.metrics.serviceMonitor.enabled .Values.networkPolicy.enabled (not .Values.networkPolicy.monitoring) }}
{{- fail "metrics.serviceMonitor requires networkPolicy.monitoring; otherwise the NetworkPolicy blocks Prometheus" }}
{{- end }}
{{- with .Values.otlp }}
{{- if and (or (.caSecret).name (.headersSecret).name) (not .endpoint) }}
{{- fail "otlp.caSecret and otlp.headersSecret require otlp.endpoint" }}
{{- end }}
{{- if and (.caSecret).name (not (hasPrefix "https://" .endpoint)) }}
{{- fail "otlp.caSecret requires an https:// otlp.endpoint" }}
{{- end }}
{{- end }}
{{- if and (gt (int .Values.replicas) 2) (gt (int .Values.podDisruptionBudget.maxUnavailable) (div (sub (min (int .Values.replicas) 5) 1) 2 | int)) .Values.podDisruptionBudget.enabled }}
{{- fail (printf "podDisruptionBudget.maxUnavailable: evicting %d of %d replicas at once would lose quorum" (int .Values.podDisruptionBudget.maxUnavailable) (int .Values.replicas)) }}
{{- end }}
{{- end }}
