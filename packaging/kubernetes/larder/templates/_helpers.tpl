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

{{/* The name of a node is that of its pod, followed by this domain. Clients hash the name, so it has only one spelling. */}}
{{- define "larder.domain" -}}
{{ include "larder.fullname" . }}.{{ .Release.Namespace }}.svc.{{ .Values.clusterDomain }}
{{- end }}

{{/* Not empty if replication is enabled, by its own values or in extraArgs. */}}
{{- define "larder.replicates" -}}
{{- if or (.Values.replication | default dict).rules (regexMatch "(^| )--copies[= ]" (join " " .Values.extraArgs)) }}true{{ end }}
{{- end }}
