{{/* The name of a StatefulSet may have 52 characters: Kubernetes adds a hash to it, and a label may have 63. */}}
{{- define "larder.fullname" -}}
{{- $name := printf "%s-%s" .Release.Name .Chart.Name }}
{{- if .Values.fullnameOverride }}
{{- $name = .Values.fullnameOverride }}
{{- else if contains .Chart.Name .Release.Name }}
{{- $name = .Release.Name }}
{{- end }}
{{- $name | trunc 52 | trimSuffix "-" }}
{{- end }}

{{- define "larder.labels" -}}
{{- with .Values.selectorLabels }}
{{- toYaml . }}
{{- else -}}
app.kubernetes.io/name: {{ .Chart.Name }}
app.kubernetes.io/instance: {{ .Release.Name }}
{{- end }}
{{- end }}

{{/* A value such as 4096, "4096", 4k or 1Gi as a number. Memory is in MiB. */}}
{{- define "larder.number" -}}
{{- if kindIs "string" . }}
{{- $factors := dict "k" 1000 "Mi" 1 "Gi" 1024 "Ti" 1048576 }}
{{- mul (regexFind "^[0-9]+" . | int64) (get $factors (regexFind "[A-Za-z]+$" .) | default 1) }}
{{- else }}
{{- int64 . }}
{{- end }}
{{- end }}

{{/* OpenShift selects the user and the group of a pod, so these are replaced as a whole. */}}
{{- define "larder.podSecurityContext" -}}
{{- with .Values.podSecurityContext }}
{{- toYaml . }}
{{- else -}}
runAsNonRoot: true
runAsUser: 11211
runAsGroup: 11211
fsGroup: 11211
seccompProfile:
  type: RuntimeDefault
{{- end }}
{{- end }}

{{/* Not empty if extraArgs has a source of the node list, since larderd accepts only one, or forbids look-ups. */}}
{{- define "larder.otherSource" -}}
{{- regexFind "(^| )--cluster-(dns|dns-names|etcd|file|source[= ]none)([= ]|$)|(^|[ ,=])(--drop-privileges|drop_privileges)([ ,]|$)" (join " " .Values.extraArgs) }}
{{- end }}

{{/* The Service that gives each node a DNS name. With a pair, the plain name belongs to HAProxy's Service. */}}
{{- define "larder.headlessService" -}}
{{ include "larder.fullname" . }}{{ if .Values.pair }}-nodes{{ end }}
{{- end }}

{{/* The name of a node is that of its pod, followed by this domain. Clients hash the name, so it has only one spelling. */}}
{{- define "larder.domain" -}}
{{ include "larder.headlessService" . }}.{{ .Release.Namespace }}.svc.{{ .Values.clusterDomain }}
{{- end }}

{{/* Not empty if there are replication rules, in their own value or in extraArgs. */}}
{{- define "larder.hasRules" -}}
{{- if or (.Values.replication | default dict).rules (regexMatch "(^| )--copies[= ]" (join " " .Values.extraArgs)) }}true{{ end }}
{{- end }}

{{/* Not empty if the nodes replicate, by rules or as a pair. */}}
{{- define "larder.replicates" -}}
{{- if or .Values.pair (include "larder.hasRules" .) }}true{{ end }}
{{- end }}

{{/* Fails if the values of persistence cannot work. */}}
{{- define "larder.checkPersistence" -}}
{{- $persistence := .Values.persistence | default dict }}
{{- if $persistence.size }}
{{- if include "larder.replicates" . }}
{{- fail "persistence.size cannot be combined with pair or replication.rules, which already keep the items of a replaced pod" }}
{{- end }}
{{- $flash := include "larder.number" ($persistence.flashSize | default 0) | int64 }}
{{- if and $persistence.flashSize (lt $flash 128) }}
{{- fail "persistence.flashSize must be at least 128Mi" }}
{{- end }}
{{- /* A tenth is for the file system. */}}
{{- $needed := div (mul 11 (add (include "larder.number" .Values.memoryLimit) $flash)) 10 }}
{{- if lt (include "larder.number" $persistence.size | int64) $needed }}
{{- fail (printf "persistence.size=%s is too small: memoryLimit and persistence.flashSize need at least %dMi. To enlarge the volumes of an existing release, see docs/kubernetes.md" $persistence.size $needed) }}
{{- end }}
{{- else if $persistence.flashSize }}
{{- fail "persistence.flashSize needs a volume: set persistence.size" }}
{{- end }}
{{- end }}

{{/* The pause between two pods, in seconds. Not with `default`, which replaces 0, too. */}}
{{- define "larder.pause" -}}
{{ kindIs "invalid" .Values.minReadySeconds | ternary 90 .Values.minReadySeconds | int }}
{{- end }}

{{/*
With Parallel, a rollback replaces the last pod even while another one is down, so both nodes of a key can be lost. The
field is immutable, so an existing StatefulSet keeps its policy. `lookup` finds nothing in `helm template`.
*/}}
{{- define "larder.podManagementPolicy" -}}
{{- $existing := lookup "apps/v1" "StatefulSet" .Release.Namespace (include "larder.fullname" .) }}
{{- $default := empty (include "larder.replicates" .) | ternary "Parallel" "OrderedReady" }}
{{- .Values.podManagementPolicy | default (dig "spec" "podManagementPolicy" $default $existing) }}
{{- end }}

{{/* These labels must not match the selector of the nodes. */}}
{{- define "larder.haproxyLabels" -}}
app.kubernetes.io/name: {{ .Chart.Name }}-haproxy
app.kubernetes.io/instance: {{ .Release.Name }}
{{- end }}

{{/* files/haproxy.cfg is packaging/haproxy/larder.cfg, which Helm cannot read from outside the chart. */}}
{{- define "larder.haproxyConfig" -}}
{{- $name := include "larder.fullname" . }}
{{- $domain := include "larder.domain" . }}
{{- $config := regexReplaceAll "(?m)^ *#.*\n" (.Files.Get "files/haproxy.cfg") "" }}
{{- /* Another pod may get the address of a deleted one, so HAProxy must not keep it. */}}
{{- $config = regexReplaceAll "(?m)^ *hold nx .*\n" $config "" }}
{{- $config = replace "cache-1.example" (printf "%s-0.%s" $name $domain) $config }}
{{- $config = replace "cache-2.example" (printf "%s-1.%s" $name $domain) $config -}}
global
    # HAProxy would derive both from the host, which can be much larger than the container.
    maxconn {{ include "larder.number" .Values.connLimit }}
    nbthread 2
    # A stopping HAProxy no longer checks health, so its clients should move to another pod soon.
    hard-stop-after 2s

{{ trim $config }}
{{- end }}

{{/* Prefers different hosts and zones for the pods with the given labels. */}}
{{- define "larder.antiAffinity" -}}
podAntiAffinity:
  preferredDuringSchedulingIgnoredDuringExecution:
    {{- range list "kubernetes.io/hostname" "topology.kubernetes.io/zone" }}
    - weight: 100
      podAffinityTerm:
        topologyKey: {{ . }}
        labelSelector:
          matchLabels:
            {{- $ | nindent 12 }}
    {{- end }}
{{- end }}

{{/* The affinity of the nodes. Zones imply hosts, because the scheduler ignores a term for a host without its label. */}}
{{- define "larder.affinity" -}}
{{- $labels := include "larder.labels" . }}
{{- $affinity := .Values.affinity | default (include "larder.antiAffinity" $labels | fromYaml) | deepCopy }}
{{- $across := .Values.spreadAcross | default (empty (include "larder.replicates" .) | ternary "none" "hosts") }}
{{- if ne $across "none" }}
{{- $required := "requiredDuringSchedulingIgnoredDuringExecution" }}
{{- $anti := $affinity.podAntiAffinity | default dict }}
{{- $terms := get $anti $required | default list }}
{{- range list "kubernetes.io/hostname" (eq $across "zones" | ternary "topology.kubernetes.io/zone" "") | compact }}
{{- $terms = append $terms (dict "topologyKey" . "labelSelector" (dict "matchLabels" (fromYaml $labels))) }}
{{- end }}
{{- $_ := set $affinity "podAntiAffinity" (set $anti $required $terms) }}
{{- end }}
{{- toYaml $affinity }}
{{- end }}

{{/* The chart's `labels` and `annotations` of a pod, merged with the user's. Selectors depend on the chart's labels. */}}
{{- define "larder.podMetadata" -}}
labels:
  {{- merge (fromYaml .labels) (.Values.podLabels | default dict) | toYaml | nindent 2 }}
annotations:
  {{- merge dict (.Values.podAnnotations | default dict) .annotations | toYaml | nindent 2 }}
{{- end }}

{{/* The settings that the pods of larderd and HAProxy share. */}}
{{- define "larder.podSettings" -}}
{{- with .Values.imagePullSecrets -}}
imagePullSecrets:
  {{- toYaml . | nindent 2 }}
{{ end }}
{{- with .Values.priorityClassName -}}
priorityClassName: {{ quote . }}
{{ end }}
{{- with .Values.nodeSelector -}}
nodeSelector:
  {{- toYaml . | nindent 2 }}
{{ end }}
{{- with .Values.tolerations -}}
tolerations:
  {{- toYaml . | nindent 2 }}
{{ end -}}
securityContext:
  {{- include "larder.podSecurityContext" . | nindent 2 }}
{{- end }}

{{- define "larder.containerSecurityContext" -}}
allowPrivilegeEscalation: false
readOnlyRootFilesystem: true
capabilities:
  drop: [ALL]
seccompProfile:
  type: RuntimeDefault
{{- end }}
