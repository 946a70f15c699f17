{{- if .Values.pair }}
{{- if include "larder.hasRules" . }}
{{- fail "pair=true replicates every key: remove replication.rules, and --copies from extraArgs" }}
{{- end }}
{{- with include "larder.otherSource" . }}
{{- fail (printf "pair=true has no node list and must resolve its own names: remove %s from extraArgs" (trimAll " ,=" .)) }}
{{- end }}
{{- /* Helm cannot tell the default of 3 from a value that the user has set. */}}
{{- if or .Values.listedCount (not (has (int .Values.replicaCount) (list 2 3))) }}
{{- fail "pair=true always runs two nodes: remove replicaCount and listedCount" }}
{{- end }}
{{- $name := include "larder.fullname" . }}
{{- $labels := include "larder.haproxyLabels" . }}
{{- $loopbackConfig := include "larder.haproxyConfig" . }}
{{- $config := replace "127.0.0.1:11211" `"${POD_IP}:11211,127.0.0.1:11211"` $loopbackConfig }}
# The address for clients.
apiVersion: v1
kind: Service
metadata:
  name: {{ $name }}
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
apiVersion: v1
kind: ConfigMap
metadata:
  name: {{ $name }}-haproxy
  namespace: {{ .Release.Namespace }}
  labels:
    {{- $labels | nindent 4 }}
data:
  haproxy.cfg: |
    {{- $config | nindent 4 }}
{{- if .Values.haproxy.sidecar }}
---
# For an HAProxy in each pod of the application. It listens only on loopback.
apiVersion: v1
kind: ConfigMap
metadata:
  name: {{ $name }}-sidecar
  namespace: {{ .Release.Namespace }}
  labels:
    {{- $labels | nindent 4 }}
data:
  haproxy.cfg: |
    {{- $loopbackConfig | nindent 4 }}
{{- end }}
---
apiVersion: policy/v1
kind: PodDisruptionBudget
metadata:
  name: {{ $name }}-haproxy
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
# The cache has no authentication, so only pods with the label {{ $name }}-client may connect.
apiVersion: networking.k8s.io/v1
kind: NetworkPolicy
metadata:
  name: {{ $name }}-haproxy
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
        - podSelector:
            matchLabels:
              {{ $name }}-client: "true"
      ports:
        - port: 11211
          protocol: TCP
{{- end }}
---
apiVersion: apps/v1
kind: Deployment
metadata:
  name: {{ $name }}-haproxy
  namespace: {{ .Release.Namespace }}
  labels:
    {{- $labels | nindent 4 }}
spec:
  replicas: {{ kindIs "invalid" .Values.haproxy.replicas | ternary 2 .Values.haproxy.replicas }}
  minReadySeconds: 5
  strategy:
    rollingUpdate:
      maxSurge: 1
      maxUnavailable: 0
  selector:
    matchLabels:
      {{- $labels | nindent 6 }}
  template:
    metadata:
      {{- /* HAProxy reads its configuration only at startup, so a change must replace the pods. */}}
      {{- $annotations := dict "checksum/config" (sha256sum $config) }}
      {{- include "larder.podMetadata" (dict "Values" .Values "labels" $labels "annotations" $annotations) | nindent 6 }}
    spec:
      enableServiceLinks: false
      automountServiceAccountToken: false
      {{- include "larder.podSettings" . | nindent 6 }}
      affinity:
        {{- include "larder.antiAffinity" $labels | nindent 8 }}
      containers:
        - name: haproxy
          image: {{ .Values.haproxy.image | quote }}
          command: [haproxy, -W, -db, -f, /etc/larder/haproxy.cfg]
          env:
            # HAProxy listens on this address, which may be IPv4 or IPv6, and on loopback for port forwarding.
            - name: POD_IP
              valueFrom:
                fieldRef:
                  apiVersion: v1
                  fieldPath: status.podIP
          ports:
            - name: memcache
              containerPort: 11211
          resources:
            requests:
              cpu: {{ .Values.haproxy.cpu | quote }}
              memory: 64Mi
            limits:
              # A busy connection has two buffers of 16 KiB.
              memory: {{ add 128 (div (include "larder.number" .Values.connLimit) 32) }}Mi
          # Keep accepting connections until the pod has been removed from the Service on every host.
          lifecycle:
            preStop:
              exec:
                command: [sleep, "5"]
          readinessProbe:
            tcpSocket:
              port: memcache
            periodSeconds: 5
          securityContext:
            {{- include "larder.containerSecurityContext" . | nindent 12 }}
          volumeMounts:
            - name: config
              mountPath: /etc/larder
      volumes:
        - name: config
          configMap:
            name: {{ $name }}-haproxy
{{- end }}
