{{- define "warren-gateway.name" -}}
{{- /* As a subchart, the name is the alias, such as siteA or site_a. */}}
{{- default (lower .Chart.Name | replace "_" "-") .Values.nameOverride | trunc 63 | trimSuffix "-" }}
{{- end }}

{{- define "warren-gateway.fullname" -}}
{{- if .Values.fullnameOverride }}
{{- .Values.fullnameOverride | trunc 63 | trimSuffix "-" }}
{{- else if contains (include "warren-gateway.name" .) .Release.Name }}
{{- .Release.Name | replace "." "-" | trunc 63 | trimSuffix "-" }}
{{- else }}
{{- printf "%s-%s" .Release.Name (include "warren-gateway.name" .) | replace "." "-" | trunc 63 | trimSuffix "-" }}
{{- end }}
{{- end }}

{{- define "warren-gateway.selector" -}}
app.kubernetes.io/name: {{ include "warren-gateway.name" . }}
app.kubernetes.io/instance: {{ quote .Release.Name }}
{{- end }}

{{/* Labels of the `helm test` pod. They keep it out of the Services, and admit it to the metrics port. */}}
{{- define "warren-gateway.test" -}}
app.kubernetes.io/name: {{ printf "%s-test" (include "warren-gateway.name" . | trunc 58 | trimSuffix "-") }}
app.kubernetes.io/instance: {{ quote .Release.Name }}
{{- end }}

{{/* commonLabels can replace the defaults, but not the labels that selectors use. */}}
{{- define "warren-gateway.labels" -}}
{{- $chart := printf "%s-%s" .Chart.Name .Chart.Version | replace "+" "_" }}
{{- $defaults := dict "helm.sh/chart" $chart "app.kubernetes.io/version" .Chart.AppVersion "app.kubernetes.io/managed-by" .Release.Service "app.kubernetes.io/part-of" "warren" }}
{{- toYaml (merge (include "warren-gateway.selector" . | fromYaml) (omit .Values.commonLabels "app.kubernetes.io/component") $defaults) }}
{{- end }}

{{/* An object's `annotations` key, if it has any. Takes a list of the root context and, optionally, the object's own. */}}
{{- define "warren-gateway.annotations" -}}
{{- $own := gt (len .) 1 | ternary (last .) nil | default dict }}
{{- with merge (deepCopy $own) (first .).Values.commonAnnotations }}
  annotations:
    {{- toYaml . | nindent 4 }}
{{- end }}
{{- end }}

{{/* Sidecars are init containers that keep running, so that they start first and outlast the drain. */}}
{{- define "warren-gateway.initContainers" -}}
{{- $containers := list }}
{{- range .Values.sidecars }}{{ $containers = append $containers (merge (dict "restartPolicy" "Always") .) }}{{ end }}
{{- with concat $containers .Values.initContainers -}}
initContainers:
  {{- toYaml . | nindent 2 }}
{{- end }}
{{- end }}

{{- define "warren-gateway.serviceAccount" -}}
{{- .Values.serviceAccount.name | default (ternary (include "warren-gateway.fullname" .) "default" .Values.serviceAccount.create) }}
{{- end }}

{{- define "warren-gateway.image" -}}
{{- $image := include "warren-gateway.imageValues" . | fromYaml }}
{{- $image.repository }}:{{ default .Chart.AppVersion $image.tag }}{{ with $image.digest }}@{{ . }}{{ end }}
{{- end }}

{{- define "warren-gateway.imageValues" -}}
{{- toYaml (mergeOverwrite (deepCopy .Values.image) (((.Values.global).warren).image | default dict)) }}
{{- end }}

{{/* The fields that all pods share: where they may run, as whom, and how they resolve names. */}}
{{- define "warren-gateway.podSpec" -}}
automountServiceAccountToken: false
# Service link variables can collide with Warren's own WARREN_* variables.
enableServiceLinks: false
{{- with (include "warren-gateway.imageValues" . | fromYaml).pullSecrets }}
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
{{- define "warren-gateway.topologySpread" -}}
{{- $selector := dict "labelSelector" (dict "matchLabels" (include "warren-gateway.selector" . | fromYaml)) }}
{{- $constraints := list }}
{{- range .Values.topologySpreadConstraints }}
{{- $constraints = append $constraints (hasKey . "labelSelector" | ternary . (merge (deepCopy .) $selector)) }}
{{- end }}
{{- toYaml $constraints }}
{{- end }}

{{/* Changes with the IDs that determine access to the volume. */}}
{{- define "warren-gateway.userChecksum" -}}
{{- $pod := .Values.podSecurityContext }}
{{- toJson (list $pod.runAsUser $pod.fsGroup .Values.securityContext.runAsUser) | sha256sum | trunc 10 }}
{{- end }}

{{/*
With SQLite, a new pod prefers the old pod's node, where it need not wait for the volume to be detached. If its IDs
differ, it must not start next to the old pod: the kubelet applies fsGroup only once, and skips a local volume that is
in use, so the new user could not open all files.
*/}}
{{- define "warren-gateway.affinity" -}}
{{- $affinity := deepCopy (.Values.affinity | default dict) }}
{{- if eq .Values.store.type "sqlite" }}
{{- $oldPod := dict "topologyKey" "kubernetes.io/hostname" "labelSelector" (dict "matchLabels" (include "warren-gateway.selector" . | fromYaml)) }}
{{- $otherIds := dict "key" "checksum/user" "operator" "NotIn" "values" (list (include "warren-gateway.userChecksum" .)) }}
{{- range list
  (list "podAffinity" "preferredDuringSchedulingIgnoredDuringExecution" (dict "weight" 100 "podAffinityTerm" $oldPod))
  (list "podAntiAffinity" "requiredDuringSchedulingIgnoredDuringExecution" (merge (dict "labelSelector" (dict "matchExpressions" (list $otherIds))) $oldPod)) }}
{{- $kind := index . 0 }}{{ $strength := index . 1 }}
{{- $terms := append (dig $kind $strength (list) $affinity) (last .) }}
{{- $affinity = mergeOverwrite $affinity (dict $kind (dict $strength $terms)) }}
{{- end }}
{{- end }}
{{- toYaml $affinity }}
{{- end }}

{{- define "warren-gateway.claim" -}}
{{- default (include "warren-gateway.fullname" .) .Values.persistence.existingClaim }}
{{- end }}

{{- define "warren-gateway.claimSpec" -}}
accessModes: [ReadWriteOnce]
{{- with .Values.persistence.storageClass }}
storageClassName: {{ . }}
{{- end }}
resources:
  requests:
    storage: {{ .Values.persistence.size }}
{{- end }}

{{/* KIND/NAME of what runs the pods. A StatefulSet's name must leave room for a hash in a label. */}}
{{- define "warren-gateway.workload" -}}
{{- $name := include "warren-gateway.fullname" . }}
{{- eq .Values.store.type "sqlite" | ternary (print "deployment/" $name) (print "statefulset/" (trunc 52 $name | trimSuffix "-")) }}
{{- end }}

{{/* The environment variables that open the store. */}}
{{- define "warren-gateway.storeEnv" -}}
{{- with .Values.operatorKey }}
{{- if .secret }}
- name: WARREN_OPERATOR_KEY
  valueFrom:
    secretKeyRef: {name: {{ .secret }}, key: {{ .key }}}
{{- end }}
{{- end }}
{{- if eq .Values.store.type "postgres" }}
{{- with .Values.store.postgres }}
- {name: WARREN_STORE, value: {{ .url | quote }}}
{{- if .passwordSecret }}
- name: WARREN_STORE_PASSWORD
  valueFrom:
    secretKeyRef: {name: {{ .passwordSecret }}, key: {{ .passwordKey }}}
{{- end }}
{{- end }}
{{- end }}
{{- end }}

{{- define "warren-gateway.metrics" -}}
{{ include "warren-gateway.fullname" . | trunc 55 | trimSuffix "-" }}-metrics
{{- end }}

{{- define "warren-gateway.ports" -}}
{{ include "warren-gateway.fullname" . | trunc 57 | trimSuffix "-" }}-ports
{{- end }}

{{- define "warren-gateway.caConfigMap" -}}
{{ include "warren-gateway.fullname" . }}-ca
{{- end }}

{{- define "warren-gateway.callerSecret" -}}
{{- with .Values.callerCertificate }}
{{- .secret | default (empty .issuerRef | ternary "" (print (include "warren-gateway.fullname" $) "-tls")) }}
{{- end }}
{{- end }}

{{- define "warren-gateway.serviceType" -}}
{{- .Values.service.type | default (or .Values.ingress.enabled .Values.tlsRoute.enabled | ternary "ClusterIP" "LoadBalancer") }}
{{- end }}

{{/* config.aliases as a JSON list. */}}
{{- define "warren-gateway.aliases" -}}
{{- $aliases := .Values.config.aliases | default list }}
{{- toJson (kindIs "string" $aliases | ternary (list $aliases) $aliases) }}
{{- end }}

{{/*
A JSON list of the Services' names, for the gateway's certificate. Most clients reject a wildcard for NAME.NAMESPACE,
so those names are listed. A change replaces the pods, so plain TCP resources, which need no name, are left out.
*/}}
{{- define "warren-gateway.serviceNames" -}}
{{- $namespace := .Release.Namespace }}
{{- $names := list (printf "*.%s.svc" $namespace) (printf "*.%s.svc.%s" $namespace .Values.clusterDomain) }}
{{- $plainPorts := list }}
{{- range include "warren-gateway.declaredPorts" . | fromJsonArray }}
{{- if .isPlain }}{{ $plainPorts = append $plainPorts (int .port) }}{{ end }}
{{- end }}
{{- range prepend (include "warren-gateway.callerServices" . | fromJsonArray) (dict "name" (include "warren-gateway.fullname" .)) }}
{{- if not (has (int .targetPort) $plainPorts) }}{{ $names = concat $names (list .name (printf "%s.%s" .name $namespace)) }}{{ end }}
{{- end }}
{{- toJson $names }}
{{- end }}

{{/* A JSON list of the host names that reach the gateway, including the wildcard for resource host names. */}}
{{- define "warren-gateway.hosts" -}}
{{- $hosts := concat (list (urlParse .Values.publicUrl).hostname) (include "warren-gateway.aliases" . | fromJsonArray) }}
{{- with .Values.config.domain }}{{ $hosts = append $hosts (print "*." .) }}{{ end }}
{{- $names := list }}
{{- range $hosts }}
{{- if not (regexMatch "^[0-9.]+$|:" .) }}{{ $names = append $names (trimSuffix "." . | lower) }}{{ end }}
{{- end }}
{{- toJson (uniq $names) }}
{{- end }}

{{/* The gateway's config file. */}}
{{- define "warren-gateway.config" -}}
{{- $config := deepCopy .Values.config }}
{{- $_ := set $config "apply" (dict "file" "/etc/warren/apply/setup.yaml" "prune" .Values.apply.prune) }}
{{- $_ := set $config "aliases" (concat (include "warren-gateway.aliases" . | fromJsonArray) (include "warren-gateway.serviceNames" . | fromJsonArray)) }}
{{- if .Values.publishCa }}
{{- $_ := set $config "kubernetes" (dict "ca_config_map" (print .Release.Namespace "/" (include "warren-gateway.caConfigMap" .))) }}
{{- end }}
{{- if .Values.adminToken.secret }}
{{- $_ := set $config "admin_token_file" "/etc/warren/admin/token" }}
{{- end }}
{{- toYaml $config }}
{{- end }}

{{/*
The setup file. It is applied even if it is empty, so that the last object to leave it is removed too. A ServiceAccount
of this cluster is in the release's namespace by default.
*/}}
{{- define "warren-gateway.document" -}}
{{- $document := deepCopy (.Values.apply.document | default dict) }}
{{- $_ := set $document "owner" ($document.owner | default (printf "helm:%s/%s" .Release.Namespace (include "warren-gateway.fullname" .))) }}
{{- $_ := set $document "groups" ($document.groups | default dict) }}
{{- range $group := $document.groups }}
{{- range ($group).service_accounts }}
{{- if and .cluster (not .namespace) }}{{ $_ := set . "namespace" $.Release.Namespace }}{{ end }}
{{- end }}
{{- end }}
{{- toYaml $document | trim }}
{{- end }}

{{/* Its key in the ConfigMap. Old pods that still prune must not see the document of a release that does not. */}}
{{- define "warren-gateway.documentKey" -}}
{{- ternary "setup-prune.yaml" "setup.yaml" .Values.apply.prune }}
{{- end }}

{{/* A JSON list of the ports that declared resources have, with the default names of their Services. */}}
{{- define "warren-gateway.declaredPorts" -}}
{{- $ports := list }}
{{- range $groupName, $group := (.Values.apply.document).groups }}
{{- range $name, $resource := ($group).resources }}
{{- $listen := toString (($resource).listen | default 0) }}
{{- $port := regexFind "[0-9]+$" $listen | int }}
{{- if and $port (not (regexMatch "^(localhost:|127\\.|\\[::1\\])" $listen)) }}
{{- /* With its group's name, a Service keeps its name when another group gets a resource of the same name. */}}
{{- $name = regexReplaceAll "[^a-z0-9]" (print $groupName "-" $name | lower) "-" }}
{{- $settings := pick $resource "postgres" "mysql" "sqlserver" "ldap" "http" "folder" "commands" }}
{{- $isPlain := and (eq ($resource.type | default "tcp") "tcp") (not $settings) }}
{{- $ports = append $ports (dict "name" $name "port" $port "isPlain" $isPlain) }}
{{- end }}
{{- end }}
{{- end }}
{{- toJson $ports }}
{{- end }}

{{/* A JSON list of callers.services, plus a Service for each other port on which a declared resource listens. */}}
{{- define "warren-gateway.callerServices" -}}
{{- $services := .Values.callers.services }}
{{- $listed := list }}
{{- range $services }}{{ $listed = append $listed (int .targetPort) }}{{ end }}
{{- range include "warren-gateway.declaredPorts" . | fromJsonArray }}
{{- if not (has (int .port) $listed) }}
{{- $services = append $services (dict "name" .name "port" .port "targetPort" .port) }}
{{- end }}
{{- end }}
{{- toJson $services }}
{{- end }}

{{/* Not empty if there can be more than one replica. */}}
{{- define "warren-gateway.several" -}}
{{- if or (gt (int .Values.replicas) 1) .Values.autoscaling.enabled }}yes{{ end }}
{{- end }}

{{/* Checks combinations of values. values.schema.json checks their types. */}}
{{- define "warren-gateway.check" -}}
{{- if not .Values.publicUrl }}
{{- fail "publicUrl is required: set it to the URL that agents and users connect to, such as https://gateway.example.com" }}
{{- end }}
{{- if eq .Values.store.type "sqlite" }}
{{- if gt (int .Values.replicas) 1 }}
{{- fail "replicas must be 0 or 1 with store.type=sqlite; use store.type=postgres for multiple replicas" }}
{{- end }}
{{- if .Values.autoscaling.enabled }}
{{- fail "autoscaling requires store.type=postgres" }}
{{- end }}
{{- end }}
{{- if and .Values.autoscaling.enabled (gt (int .Values.autoscaling.minReplicas) (int .Values.autoscaling.maxReplicas)) }}
{{- fail "autoscaling.minReplicas must not exceed autoscaling.maxReplicas" }}
{{- end }}
{{- if include "warren-gateway.several" . }}
{{- $least := ternary .Values.autoscaling.minReplicas .Values.replicas .Values.autoscaling.enabled | int }}
{{- if and .Values.podDisruptionBudget.enabled (gt $least 1) (ge (int .Values.podDisruptionBudget.maxUnavailable) $least) }}
{{- fail (printf "podDisruptionBudget.maxUnavailable would allow all %d replicas to be evicted at once" $least) }}
{{- end }}
{{- end }}
{{- if eq .Values.store.type "postgres" }}
{{- if not .Values.store.postgres.url }}
{{- fail "store.postgres.url is required, for example postgres://warren@db.example.com/warren" }}
{{- end }}
{{- if not .Values.operatorKey.secret }}
{{- fail "operatorKey.secret is required with store.type=postgres; create the Secret with `kubectl create secret generic warren-operator-key --from-literal operator-key=\"$(openssl rand -base64 32)\"` and keep a backup of the key" }}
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
{{- if gt (int .Values.callers.firstPort) (int .Values.callers.lastPort) }}
{{- fail "callers.firstPort must not exceed callers.lastPort" }}
{{- end }}
{{- if and .Values.tlsRoute.enabled (not .Values.tlsRoute.parentRefs) }}
{{- fail "tlsRoute.parentRefs is required: name a Gateway with a listener in TLS passthrough mode" }}
{{- end }}
{{- if and (or .Values.ingress.enabled .Values.tlsRoute.enabled .Values.callerCertificate.issuerRef) (eq (include "warren-gateway.hosts" .) "[]") }}
{{- fail "ingress, tlsRoute and callerCertificate.issuerRef require a host name in publicUrl or config.aliases" }}
{{- end }}
{{- if and (.Values.config.acme).enabled (not .Values.callers.host) }}
{{- fail "config.acme requires callers.host, because a public CA cannot validate the name of a Service" }}
{{- end }}
{{- $callers := .Values.callers }}
{{- $services := include "warren-gateway.callerServices" . | fromJsonArray }}
{{- $firstDedicated := int $callers.firstDedicatedPort }}{{ $lastDedicated := int $callers.lastDedicatedPort }}
{{- if gt $firstDedicated $lastDedicated }}
{{- fail "callers.firstDedicatedPort must not exceed callers.lastDedicatedPort" }}
{{- end }}
{{- $taken := list (list $callers.firstPort $callers.lastPort) (list 8443) (list 9100) }}
{{- range $services }}{{ $taken = append $taken (list .targetPort) }}{{ end }}
{{- range $taken }}
{{- if and (le (int (first .)) $lastDedicated) (ge (int (last .)) $firstDedicated) }}
{{- fail (printf "the range from callers.firstDedicatedPort to callers.lastDedicatedPort overlaps %s, which is in use" (join "-" .)) }}
{{- end }}
{{- end }}
{{- range $port, $use := dict "8443" "agents" "9100" "metrics" }}
{{- if and (le (int $callers.firstPort) (int $port)) (ge (int $callers.lastPort) (int $port)) }}
{{- fail (printf "the range from callers.firstPort to callers.lastPort includes port %s, which is reserved for %s" $port $use) }}
{{- end }}
{{- range $services }}
{{- if eq (int .targetPort) (int $port) }}
{{- fail (printf "Service %s uses targetPort %s, which is reserved for %s" .name $port $use) }}
{{- end }}
{{- end }}
{{- end }}
{{- $names := list (include "warren-gateway.fullname" .) (include "warren-gateway.metrics" .) (include "warren-gateway.ports" .) }}
{{- range $services }}
{{- if has .name $names }}
{{- fail (printf "a Service named %s already exists; choose another name for port %d in callers.services" .name (int .targetPort)) }}
{{- end }}
{{- if not (regexMatch "^[a-z]([-a-z0-9]{0,61}[a-z0-9])?$" .name) }}
{{- fail (printf "%s is not a valid Service name; choose a name for port %d in callers.services" .name (int .targetPort)) }}
{{- end }}
{{- if lt (int .targetPort) 1024 }}
{{- fail (printf "resource %s cannot listen on port %d, because the gateway is not root; use a port from 1024, and map it in callers.services" .name (int .targetPort)) }}
{{- end }}
{{- $names = append $names .name }}
{{- end }}
{{- end }}
