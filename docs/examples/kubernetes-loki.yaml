# Values for Loki's Helm chart that replace its memcached with larder. Install larder first, here as the release `cache`
# in Loki's namespace `default`:
#
#     helm install cache CHART --set memoryLimit=8Gi --set connLimit=16384 --set 'extraArgs={--max-item-size=5m}' \
#         --set persistence.size=130Gi --set persistence.flashSize=100Gi

memcached:
  enabled: false

# List each node by its name, which Loki sorts and hashes. With dns+ or dnssrv+, Loki would hash the addresses, which
# change. With dnssrvnoa+, it would remap most keys while a pod is missing.
chunksCache:
  addresses: &larder "cache-larder-0.cache-larder.default.svc.cluster.local:11211,\
    cache-larder-1.cache-larder.default.svc.cluster.local:11211,\
    cache-larder-2.cache-larder.default.svc.cluster.local:11211"
resultsCache:
  addresses: *larder

# larder's NetworkPolicy admits only pods with this label.
loki:
  podLabels:
    cache-larder-client: "true"
