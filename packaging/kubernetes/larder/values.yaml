# Run a primary and a standby behind HAProxy instead of a cluster. Clients use one address, and all items survive the loss
# of a pod. It replaces replicaCount, listedCount and replication.rules, and cannot be changed after the installation.
# The chart rejects those values, and node list options in extraArgs, together with it.
pair: false

# HAProxy in front of a pair.
haproxy:
  # The shared pods behind the Service. Each has ports for about 470 new connections per second.
  replicas: 2
  image: docker.io/library/haproxy:3.0
  # Requested CPU time of each.
  cpu: 500m
  # Creates the ConfigMap NAME-sidecar for an HAProxy in each pod of your application, and lets those pods reach the nodes.
  sidecar: false

# Nodes of the cluster. Clients distribute the keys among them. A change restarts no node. resize.sh changes it
# without losing keys.
replicaCount: 3

# Nodes that clients see, if not all: the first ones. resize.sh sets it while keys migrate. A change restarts no node.
listedCount: null

# Pause between two pods during an update, in seconds. Clients need this time to find the new address of a pod: without it, all pods
# could be replaced before they know one. An update stops at a new pod that does not stay ready for this long.
# Kubernetes often waits up to twice as long.
#
# With replication, a change replaces the pods, and the pause applies to drains too. A pod that an update is due to
# replace skips it if all nodes have been up for this long. After an update, pods that are missing at the same time are
# also created this far apart, until a `helm upgrade` that replaces no pod.
minReadySeconds: 90

# Argo CD and `helm template` render an installation, which has no wait for a new pod to stay ready if it replicates. Set
# this once the release is installed. It restarts no node, but pods are then also created minReadySeconds apart.
isUpgrade: false

# By default, an existing StatefulSet keeps its policy, which Kubernetes cannot change. A new one gets OrderedReady if it
# replicates, which makes rollbacks safe, and otherwise Parallel. `helm template` and Argo CD cannot see the existing
# policy, so set it here if it differs from that of a new release.
podManagementPolicy: ""

# The published chart has the name of the published image here. The default tag is the version of the chart.
image:
  repository: docker.io/library/larder
  tag: ""
  pullPolicy: IfNotPresent
imagePullSecrets: []

# Memory of each node for items, in MiB or with a unit, such as 2Gi. The container gets more, for the overhead that
# docs/memory.md describes.
memoryLimit: 1024

# Connections of each node. 4k are 4000.
connLimit: 4096

# Requested CPU time.
cpu: "1"

# Requests and limits of each node. They replace those that the chart derives from memoryLimit, connLimit and cpu.
resources: {}

# Keeps the items of a sharded cluster through updates and drains. Writes and deletes that miss a pod while it is away
# leave stale values, so this is for values that never change. The chart rejects it together with replication.
persistence:
  # Gives each node a persistent volume of this size, such as 20Gi. It needs a tenth more than memoryLimit and flashSize
  # together. Kubernetes cannot change size and storageClass in an existing release, so follow the steps in
  # docs/kubernetes.md.
  size: ""
  # Default: that of the Kubernetes cluster.
  storageClass: ""
  # Puts a flash tier of this size on the volume, such as 100Gi.
  flashSize: ""
  # A pod that has been away for longer starts empty.
  maxAge: 1h

# Replication, so that sessions survive the loss of a pod. Each rule is PREFIX=CLIENT: the keys to replicate, including the
# client's namespace, and the client library. Clients must use the node names that Helm prints, or auto discovery.
replication:
  # For Rails with dalli and the namespace "shop": ["shop:_session_id:=dalli"]
  rules: []
  # The remaining values apply to a pair, too.
  # With authentication: the user that nodes authenticate as, and the path of its password in the container.
  user: ""
  passwordFile: ""
  # With TLS: the path of the CA certificates, and of a client certificate and its key if the nodes require one.
  caFile: ""
  certFile: ""
  keyFile: ""

# More options of larderd, and volumes with the files that they name, such as certificates and users. Another source of
# the node list, such as --cluster-etcd, replaces the list of this chart.
extraArgs: []
extraVolumes: []
extraVolumeMounts: []

# The cache has no login by default. Only pods with the label NAME-client: "true" may connect, where NAME is the name of
# the service. A sharded cluster with a login can do without this. A pair needs it to protect port 9150.
networkPolicy:
  enabled: true
  # Who may read the metrics on port 9150, as in the `from` of a NetworkPolicy. By default, every pod may in a sharded
  # cluster. A pair admits only HAProxy and its nodes, because health checks on that port steer its failover. Example:
  #   - namespaceSelector: {matchLabels: {kubernetes.io/metadata.name: monitoring}}
  #     podSelector: {matchLabels: {app.kubernetes.io/name: prometheus}}
  metricsFrom: []

# For the Prometheus Operator. It selects monitors by their labels, often `release`. Plain Prometheus can select the pods by
# their prometheus.io/scrape and prometheus.io/port annotations.
podMonitor:
  enabled: false
  labels: {}

# Default: user and group 11211. OpenShift selects them itself: set only `runAsNonRoot: true`.
podSecurityContext: {}

# These apply to all pods, including HAProxy's.
podLabels: {}
podAnnotations: {}
priorityClassName: ""
nodeSelector: {}
tolerations: []

# With `hosts` or `zones`, each node requires a host or a zone of its own, and stays pending without one. The requirement
# is added to `affinity`. The default is `hosts` if the release replicates, and otherwise `none`.
spreadAcross: ""

# These apply to the nodes. An affinity replaces the default, which prefers different zones and hosts. A constraint
# without a labelSelector selects the nodes.
affinity: {}
topologySpreadConstraints: []

# Names of the service and of the nodes. Default: the release, with "larder".
fullnameOverride: ""
# Labels by which the pods are selected, to take over an existing StatefulSet. Default: the chart and the release.
selectorLabels: {}
clusterDomain: cluster.local
