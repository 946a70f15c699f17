# Values for Loki's Helm chart that replace its memcached with larder. Install larder first, here as the release `cache`
# in Loki's namespace `default`:
#
#     helm install cache CHART --set memoryLimit=8Gi --set connLimit=16384 --set 'extraArgs={--max-item-size=5m}' \
#         --set persistence.size=130Gi --set persistence.flashSize=100Gi

memcached:
  enabled: false

# With dnssrvnoa+, Loki hashes the names of the pods, and leaves out one that is missing. With dns+ or dnssrv+, it would
# hash their addresses, which change. It would reject a plain list of names while any of them does not resolve.
chunksCache:
  addresses: &larder dnssrvnoa+_memcache._tcp.cache-larder.default.svc.cluster.local
resultsCache:
  addresses: *larder

# larder's NetworkPolicy admits only pods with this label.
loki:
  podLabels:
    cache-larder-client: "true"
