{{- $name := include "larder.fullname" . }}
{{- $labels := include "larder.labels" . }}
{{- $domain := include "larder.domain" . }}
{{- $replicates := include "larder.replicates" . }}
{{- $isPair := .Values.pair | default false }}
{{- $persistence := .Values.persistence | default dict }}
{{- include "larder.checkPersistence" . }}
{{- /* The probes use the admin port, so a pod without the cache's port would look ready. */}}
{{- if regexMatch "(^| )(-[AdCFkLMrSvWXZ]*s|--unix-s)" (join " " .Values.extraArgs) }}
{{- fail "-s in extraArgs would close the TCP port: replace it with --listen=PATH,*" }}
{{- end }}
apiVersion: v1
kind: Service
metadata:
  name: {{ include "larder.headlessService" . }}
  namespace: {{ .Release.Namespace }}
  labels:
    {{- $labels | nindent 4 }}
spec:
  clusterIP: None
  # The nodes look each other up before they are ready.
  publishNotReadyAddresses: true
  selector:
    {{- $labels | nindent 4 }}
  ports:
    - name: memcache
      port: 11211
{{- if not $isPair }}
---
# The configuration endpoint. Several clients try only the first address of a name, so they need one address that leads
# only to ready nodes.
apiVersion: v1
kind: Service
metadata:
  name: {{ $name }}-discovery
  namespace: {{ .Release.Namespace }}
  labels:
    {{- $labels | nindent 4 }}
spec:
  selector:
    {{- $labels | nindent 4 }}
  ports:
    - name: memcache
      port: 11211
---
# The nodes of the cluster. A pod that is replaced stays listed; otherwise its keys would move twice. larderd follows
# changes of this list, so nothing in the pod template may depend on the number of nodes.
apiVersion: v1
kind: ConfigMap
metadata:
  name: {{ $name }}-nodes
  # The names below are valid only in this namespace.
  namespace: {{ .Release.Namespace }}
  labels:
    {{- $labels | nindent 4 }}
# With a dot at the end, no other domain is searched while a pod is replaced.
data:
  nodes: |
    {{- range until (int (.Values.listedCount | default .Values.replicaCount)) }}
    {{ $name }}-{{ . }}.{{ $domain }}.:11211
    {{- end }}
{{- end }}
---
apiVersion: policy/v1
kind: PodDisruptionBudget
metadata:
  name: {{ $name }}
  namespace: {{ .Release.Namespace }}
  labels:
    {{- $labels | nindent 4 }}
spec:
  maxUnavailable: 1
  selector:
    matchLabels:
      {{- $labels | nindent 6 }}
{{- if .Values.networkPolicy.enabled }}
---
{{- if $isPair }}
# Clients that bypassed HAProxy would not fail over.
{{- else }}
# The cache has no login, so only pods with the label {{ $name }}-client may connect.
{{- end }}
apiVersion: networking.k8s.io/v1
kind: NetworkPolicy
metadata:
  name: {{ $name }}
  namespace: {{ .Release.Namespace }}
  labels:
    {{- $labels | nindent 4 }}
spec:
  podSelector:
    matchLabels:
      {{- $labels | nindent 6 }}
  policyTypes: [Ingress]
  ingress:
    - from:
        {{- if $isPair }}
        - podSelector:
            matchLabels:
              {{- include "larder.haproxyLabels" . | nindent 14 }}
        {{- end }}
        {{- if or (not $isPair) .Values.haproxy.sidecar }}
        - podSelector:
            matchLabels:
              {{ $name }}-client: "true"
        {{- end }}
        # The nodes replicate to each other{{ if not $isPair }}, and agree on the version of their list{{ end }}.
        - podSelector:
            matchLabels:
              {{- $labels | nindent 14 }}
      ports:
        - port: 11211
          protocol: TCP
        # HAProxy and the preStop hook check the health of the nodes.
        - port: 9150
          protocol: TCP
    {{- /* A pair believes the reports in health checks, so its port is never open to all pods. */}}
    {{- if or .Values.networkPolicy.metricsFrom (not $isPair) }}
    # Prometheus.
    - ports:
        - port: 9150
          protocol: TCP
      {{- with .Values.networkPolicy.metricsFrom }}
      from:
        {{- toYaml . | nindent 8 }}
      {{- end }}
    {{- end }}
{{- end }}
{{- /* --reuse-values knows no values that are newer than the release. */}}
{{- $podMonitor := .Values.podMonitor | default dict }}
{{- if $podMonitor.enabled }}
---
apiVersion: monitoring.coreos.com/v1
kind: PodMonitor
metadata:
  name: {{ $name }}
  namespace: {{ .Release.Namespace }}
  labels:
    {{- $labels | nindent 4 }}
    {{- with $podMonitor.labels }}
    {{- toYaml . | nindent 4 }}
    {{- end }}
spec:
  selector:
    matchLabels:
      {{- $labels | nindent 6 }}
  podMetricsEndpoints:
    - port: metrics
{{- end }}
{{- $template := include "larder.nodeTemplate" . }}
{{- $hash := fromYaml $template | toJson | sha256sum | trunc 16 }}
{{- $pause := include "larder.pause" . }}
{{- if $replicates }}
{{- /*
With OrderedReady, minReadySeconds also delays the creation of pods, so only an upgrade that has pods to replace sets it.
Otherwise, the preStop hook has the pause. `lookup` finds nothing in `helm template`.
*/}}
{{- $existing := lookup "apps/v1" "StatefulSet" .Release.Namespace $name }}
{{- $hasTemplate := dig "spec" "template" dict $existing | toJson | contains $hash }}
{{- $isRolledOut := eq (dig "status" "currentRevision" "" $existing) (dig "status" "updateRevision" "" $existing) }}
{{- $isUpdate := and (or .Release.IsUpgrade .Values.isUpgrade) (not (and $hasTemplate $isRolledOut)) }}
{{- if not $isUpdate }}
{{- $pause = 0 }}
{{- end }}
---
# The pod template that an update leads to. The preStop hook reads it.
apiVersion: v1
kind: ConfigMap
metadata:
  name: {{ $name }}-update
  namespace: {{ .Release.Namespace }}
  labels:
    {{- $labels | nindent 4 }}
data:
  template: "{{ if $isUpdate }}{{ $hash }}{{ end }}"
{{- end }}
---
apiVersion: apps/v1
kind: StatefulSet
metadata:
  name: {{ $name }}
  namespace: {{ .Release.Namespace }}
  labels:
    {{- $labels | nindent 4 }}
spec:
  serviceName: {{ include "larder.headlessService" . }}
  replicas: {{ $isPair | ternary 2 .Values.replicaCount }}
  podManagementPolicy: {{ include "larder.podManagementPolicy" . }}
  minReadySeconds: {{ $pause }}
  selector:
    matchLabels:
      {{- $labels | nindent 6 }}
  {{- with $persistence.size }}
  # A node that is added again later must not bring back the items that it had.
  persistentVolumeClaimRetentionPolicy:
    whenDeleted: Delete
    whenScaled: Delete
  volumeClaimTemplates:
    - apiVersion: v1
      kind: PersistentVolumeClaim
      metadata:
        name: items
      spec:
        accessModes: [ReadWriteOnce]
        {{- with $persistence.storageClass }}
        storageClassName: {{ quote . }}
        {{- end }}
        resources:
          requests:
            storage: {{ . }}
  {{- end }}
  template:
    {{- $template | replace "@TEMPLATE_HASH@" $hash }}

{{- /* An installation and an upgrade must render the same pod template, or the first upgrade would replace all pods. */}}
{{- define "larder.nodeTemplate" }}
{{- $name := include "larder.fullname" . }}
{{- $labels := include "larder.labels" . }}
{{- $memoryLimit := include "larder.number" .Values.memoryLimit | int64 }}
{{- $connLimit := include "larder.number" .Values.connLimit | int64 }}
{{- $domain := include "larder.domain" . }}
{{- $replicates := include "larder.replicates" . }}
{{- $replication := .Values.replication | default dict }}
{{- $isPair := .Values.pair | default false }}
{{- $pause := include "larder.pause" . }}
{{- $stopDelay := ternary 30 60 $isPair }}
{{- $persistence := .Values.persistence | default dict }}
    metadata:
      {{- $annotations := dict "prometheus.io/scrape" "true" "prometheus.io/port" "9150" }}
      {{- include "larder.podMetadata" (dict "Values" .Values "labels" $labels "annotations" $annotations) | nindent 6 }}
    spec:
      # larderd does not use variables such as CACHE_PORT.
      enableServiceLinks: false
      automountServiceAccountToken: false
      {{- if or $isPair $replicates }}
      # The preStop hook, up to ten minutes for replication to catch up, and the default of 30 for the rest.
      terminationGracePeriodSeconds: {{ add $pause $stopDelay 630 }}
      {{- else if $persistence.size }}
      # Enough to save the whole limit at 10 MiB per second. The liveness probe succeeds while the next pod loads it.
      terminationGracePeriodSeconds: {{ add 60 (div $memoryLimit 10) }}
      {{- end }}
      {{- include "larder.podSettings" . | nindent 6 }}
      affinity:
        {{- include "larder.affinity" . | nindent 8 }}
      {{- with .Values.topologySpreadConstraints }}
      topologySpreadConstraints:
        {{- range . }}
        {{- $selector := .labelSelector | default (dict "matchLabels" (fromYaml $labels)) }}
        - {{ set (deepCopy .) "labelSelector" $selector | toYaml | nindent 10 | trim }}
        {{- end }}
      {{- end }}
      containers:
        - name: larderd
          {{- $image := .Values.image.repository }}
          {{- if not (contains "@" $image) }}
          {{- $image = printf "%s:%s" $image (.Values.image.tag | default .Chart.AppVersion) }}
          {{- end }}
          image: {{ $image }}
          imagePullPolicy: {{ .Values.image.pullPolicy }}
          env:
            # For extraArgs.
            - name: POD_NAMESPACE
              valueFrom:
                fieldRef:
                  apiVersion: v1
                  fieldPath: metadata.namespace
            {{- if $replicates }}
            - name: POD_NAME
              valueFrom:
                fieldRef:
                  apiVersion: v1
                  fieldPath: metadata.name
            {{- end }}
            {{- if and $persistence.size (not (regexMatch "keep[-_]" (join " " .Values.extraArgs))) }}
            # An older image ignores this variable, whereas it would refuse the option.
            - name: LARDER_LISTEN_AFTER_LOAD
              value: "yes"
            {{- end }}
            # For `larder` in the pod: other folders are read-only.
            - name: TMPDIR
              value: /var/lib/larder
          args:
            - "--memory-limit={{ $memoryLimit }}"
            - "--conn-limit={{ $connLimit }}"
            {{- if $isPair }}
            - "--pair={{ $name }}-0.{{ $domain }}.,{{ $name }}-1.{{ $domain }}."
            - "--advertise=$(POD_NAME).{{ $domain }}."
            {{- else }}
            {{- /* A pod that keeps its items must also know which of them were moving. */}}
            - "--cluster-state=/var/{{ if $persistence.size }}cache{{ else }}lib{{ end }}/larder/cluster"
            {{- if not (include "larder.otherSource" .) }}
            - "--cluster-dns-names=/etc/larder/cluster/nodes"
            {{- if $replicates }}
            - "--advertise=$(POD_NAME).{{ $domain }}"
            {{- end }}
            {{- end }}
            {{- end }}
            {{- if $persistence.size }}
            - "--snapshot=/var/cache/larder/snapshot"
            - "--snapshot-once={{ kindIs "float64" $persistence.maxAge | ternary (int64 $persistence.maxAge) $persistence.maxAge | default "1h" }}"
            {{- end }}
            {{- with $persistence.flashSize }}
            - "--ext-path=/var/cache/larder/flash:{{ include "larder.number" . }}m"
            {{- end }}
            {{- range $replication.rules }}
            - {{ printf "--copies=%s" . | quote }}
            {{- end }}
            {{- if $replicates }}
            {{- range $value, $option := dict "user" "user" "passwordFile" "password-file" "caFile" "ca" "certFile" "cert" "keyFile" "key" }}
            {{- with get $replication $value }}
            - {{ printf "--copies-%s=%s" $option . | quote }}
            {{- end }}
            {{- end }}
            {{- end }}
            {{- range .Values.extraArgs }}
            - {{ . | quote }}
            {{- end }}
          ports:
            - name: memcache
              containerPort: 11211
            - name: metrics
              containerPort: 9150
          {{- /* The memory budget of larderd with its most workers. Only a large cache needs more than the flat allowance. */}}
          {{- $budget := add 19 (max 15 (div $connLimit 512)) (min 48 (div $memoryLimit 42)) (div $memoryLimit 300) }}
          {{- /* Its shards and arenas. */}}
          {{- $budget = add $budget (min 48 (div $memoryLimit 682)) (div $memoryLimit 4096) }}
          {{- $allowance := add 64 (div $connLimit 128) }}
          {{- if $replicates }}
          {{- $budget = add $budget 20 (mul 15 (max 1 (len ($replication.rules | default list)))) (div $memoryLimit 27) }}
          {{- $allowance = add $allowance 32 (div $memoryLimit 25) }}
          {{- end }}
          {{- $memory := add $memoryLimit (max $budget $allowance) }}
          {{- if $persistence.size }}
          {{- /* Page cache that the kernel cannot drop, because the snapshot has yet to be synced. */}}
          {{- $memory = add $memory 16 }}
          {{- end }}
          {{- if $persistence.flashSize }}
          {{- $memory = add $memory 11 (mul 4 (max 2 (min 16 (div (add $memoryLimit 127) 128)))) }}
          {{- end }}
          resources:
            {{- with .Values.resources }}
            {{- toYaml . | nindent 12 }}
            {{- else }}
            requests:
              cpu: {{ .Values.cpu | quote }}
              memory: {{ $memory }}Mi
            limits:
              memory: {{ $memory }}Mi
            {{- end }}
          {{- if or $isPair $replicates }}
          # Another node may have just been replaced. Cluster DNS can give out its old address for 30 seconds, and the
          # clients of a sharded cluster can then avoid it for 30 more. The value minReadySeconds is added to that,
          # unless an update has already paused. An outdated pod checks that by the uptime of the nodes, because an
          # eviction does not wait, and neither does an update with the policy Parallel before Kubernetes 1.34.
          lifecycle:
            preStop:
              exec:
                command:
                  - sh
                  - -c
                  - |
                    metrics() {
                      timeout 5 bash -c 'exec <> "/dev/tcp/$0/9150" && printf "GET /metrics HTTP/1.0\r\n\r\n" >&0 && cat' "$1"
                    }
                    update_has_paused() {
                      grep -qsvx @TEMPLATE_HASH@ /run/larder-update/template || return
                      {{- if $isPair }}
                      for node in {{ $name }}-0.{{ $domain }}. {{ $name }}-1.{{ $domain }}.; do
                      {{- else }}
                      for node in $(cut -d: -f1 /etc/larder/cluster/nodes); do
                      {{- end }}
                        uptime=$(metrics "$node" | sed -n 's/^memcached_uptime_seconds //p')
                        [ "${uptime:-0}" -ge {{ $pause }} ] || return
                      done
                    }
                    update_has_paused || sleep {{ $pause }}; sleep {{ $stopDelay }}
          {{- end }}
          readinessProbe:
            httpGet:
              path: /readyz
              port: metrics
            periodSeconds: 5
            timeoutSeconds: 5
          # A restart loses all items, so do not restart a slow server too early.
          livenessProbe:
            httpGet:
              path: /healthz
              port: metrics
            periodSeconds: 10
            timeoutSeconds: 5
            failureThreshold: 6
            # A hung node cannot hand over its items, so it does not get the pod's long grace period.
            terminationGracePeriodSeconds: 30
          securityContext:
            {{- include "larder.containerSecurityContext" . | nindent 12 }}
          volumeMounts:
            - name: state
              mountPath: /var/lib/larder
            {{- if $persistence.size }}
            - name: items
              mountPath: /var/cache/larder
            {{- end }}
            {{- if not $isPair }}
            # Not with subPath, which would never be updated.
            - name: nodes
              mountPath: /etc/larder/cluster
            {{- end }}
            {{- if $replicates }}
            - name: larder-update
              mountPath: /run/larder-update
            {{- end }}
            {{- with .Values.extraVolumeMounts }}
            {{- toYaml . | nindent 12 }}
            {{- end }}
      volumes:
        - name: state
          emptyDir: {}
        {{- if not $isPair }}
        - name: nodes
          configMap:
            name: {{ $name }}-nodes
        {{- end }}
        {{- if $replicates }}
        - name: larder-update
          configMap:
            name: {{ $name }}-update
            # A rollback to an older chart deletes it.
            optional: true
        {{- end }}
        {{- with .Values.extraVolumes }}
        {{- toYaml . | nindent 8 }}
        {{- end }}
{{- end }}
