# An application with its own HAProxy in front of a pair, for the release name `cache` in the same namespace.
#
# 1. Install the chart with `--set pair=true --set haproxy.sidecar=true`. If every application has a sidecar,
#    add `--set haproxy.replicas=0`.
# 2. Add the label, the init container and the volume to your pod, and give the application 127.0.0.1:11211 as its
#    only server.
#
# HAProxy reads its configuration only at startup, so restart the application after an upgrade that changes it.
apiVersion: apps/v1
kind: Deployment
metadata:
  name: shop
spec:
  replicas: 2
  selector:
    matchLabels:
      app: shop
  template:
    metadata:
      labels:
        app: shop
        cache-larder-client: "true"
    spec:
      initContainers:
        - name: larder-haproxy
          image: docker.io/library/haproxy:3.0
          command: [haproxy, -W, -db, -f, /etc/larder/haproxy.cfg]
          # This makes it a sidecar, which starts before the application and stops after it (Kubernetes 1.29 or later).
          restartPolicy: Always
          # A tcpSocket probe cannot reach the pod's loopback address.
          startupProbe:
            exec:
              command: [bash, -c, ": < /dev/tcp/127.0.0.1/11211"]
            periodSeconds: 1
            failureThreshold: 60
          resources:
            requests:
              cpu: 100m
              memory: 64Mi
            limits:
              memory: 256Mi
          securityContext:
            runAsNonRoot: true
            runAsUser: 11211
            allowPrivilegeEscalation: false
            readOnlyRootFilesystem: true
            capabilities:
              drop: [ALL]
            seccompProfile:
              type: RuntimeDefault
          volumeMounts:
            - name: larder-haproxy
              mountPath: /etc/larder
      containers:
        - name: shop
          image: registry.example/shop:1
      volumes:
        - name: larder-haproxy
          configMap:
            name: cache-larder-sidecar
