# Alerts on the metrics of larderd (--admin). Alerts named Memcached... also work with memcached_exporter. Adjust the
# thresholds to your service. `rule` is the check of `larder doctor` that has the same threshold, or `none`.
#
# LarderListsDiffer and larder:node_change are evaluated per cluster. With several clusters in one job, one of the labels cluster,
# namespace, app and app_kubernetes_io_instance must distinguish them. The Helm chart sets the last of these.
groups:
  # For autoscalers: 1 adds a node, -1 removes one, 0 changes nothing. Add a node if doubling the memory would raise the hit
  # ratio by more than 2 points, and remove one if halving it would cost less than 0.5. See docs/memory.md.
  - name: larder-size
    rules:
      - record: larder:node_change
        expr: >-
          (
            sum by (job, cluster, namespace, app, app_kubernetes_io_instance)
            (larder_estimated_misses_per_second{memory="1"})
            - sum by (job, cluster, namespace, app, app_kubernetes_io_instance)
            (larder_estimated_misses_per_second{memory="2"})
            > bool 0.02 * sum by (job, cluster, namespace, app, app_kubernetes_io_instance)
            (rate(memcached_commands_total{command="get"}[1h]))
          ) - (
            sum by (job, cluster, namespace, app, app_kubernetes_io_instance)
            (larder_estimated_misses_per_second{memory="0.5"})
            - sum by (job, cluster, namespace, app, app_kubernetes_io_instance)
            (larder_estimated_misses_per_second{memory="1"})
            < bool 0.005 * sum by (job, cluster, namespace, app, app_kubernetes_io_instance)
            (rate(memcached_commands_total{command="get"}[1h]))
          )

  - name: larder
    rules:
      # Over the last 10 minutes. Absent at one get per second or less.
      - record: memcached:hit_ratio
        expr: >-
          sum without (status) (rate(memcached_commands_total{command="get", status="hit"}[10m]))
          / (sum without (status) (rate(memcached_commands_total{command="get"}[10m])) > 1)

      - alert: MemcachedDown
        expr: >-
          up == 0 and on (job, instance)
          (up{job=~".*(memcached|larder).*"} or last_over_time(memcached_up[1d]))
        for: 5m
        labels:
          severity: critical
          rule: none
        annotations:
          summary: "{{ $labels.instance }} is down"
          description: "Prometheus received no metrics from {{ $labels.instance }} for 5 minutes."

      - alert: MemcachedConnectionLimitApproaching
        expr: memcached_current_connections / memcached_max_connections > 0.80
        for: 15m
        labels:
          severity: warning
          rule: connections
        annotations:
          summary: "{{ $labels.instance }} uses {{ $value | humanizePercentage }} of its connection limit"
          description: "Many clients reconnecting at once could exceed the limit. Raise -c."

      - alert: MemcachedConnectionLimitApproaching
        expr: memcached_current_connections / memcached_max_connections > 0.95
        for: 5m
        labels:
          severity: critical
          rule: connections
        annotations:
          summary: "{{ $labels.instance }} uses {{ $value | humanizePercentage }} of its connection limit"
          description: "At the limit, new connections are rejected or have to wait. Raise -c."

      - alert: MemcachedHitRatioFell
        expr: >-
          memcached:hit_ratio < 0.80
          and memcached:hit_ratio + 0.10 < avg_over_time(memcached:hit_ratio[1h] offset 10m)
        for: 5m
        labels:
          severity: warning
          rule: hits
        annotations:
          summary: "The hit ratio of {{ $labels.instance }} fell to {{ $value | humanizePercentage }}: run `larder doctor` to find the cause"
          description: "The misses may add load to the database behind the cache. Check that TTLs are as long as items are needed; `larder monitor fetchers` shows the keys that miss."

      - alert: MemcachedHitRatioFell
        expr: >-
          memcached:hit_ratio < 0.50
          and memcached:hit_ratio + 0.10 < avg_over_time(memcached:hit_ratio[1h] offset 10m)
        for: 5m
        labels:
          severity: critical
          rule: hits
        annotations:
          summary: "The hit ratio of {{ $labels.instance }} fell to {{ $value | humanizePercentage }}: run `larder doctor` to find the cause"
          description: "The misses may add load to the database behind the cache. Check that TTLs are as long as items are needed; `larder monitor fetchers` shows the keys that miss."

      - alert: MemcachedOutOfMemoryErrors
        expr: sum without (slab) (rate(memcached_slab_items_outofmemory_total[5m])) > 0
        for: 10m
        labels:
          severity: critical
          rule: stores
        annotations:
          summary: "{{ $labels.instance }} cannot store values: out of memory"
          description: "Clients got an error, and a previous value of the key may have been deleted. Raise -m, or add nodes; large values need many pages at once."

      - alert: LarderNotReady
        expr: larder_ready == 0
        for: 5m
        labels:
          severity: warning
          rule: none
        annotations:
          summary: "{{ $labels.instance }} has not been ready for 5 minutes"
          description: "It is loading a snapshot, resyncing or shutting down, or it is a member of a pair and has a stuck thread. See /readyz."

      - alert: LarderConnectionsRejected
        expr: rate(memcached_connections_rejected_total[5m]) > 0
        for: 5m
        labels:
          severity: warning
          rule: connections
        annotations:
          summary: "{{ $labels.instance }} is refusing connections"
          description: "Clients got errors or had to wait. Raise -c."

      - alert: LarderEvictsFreshItems
        expr: larder_eviction_age_seconds < 60 and rate(memcached_items_evicted_total[15m]) > 0
        for: 30m
        labels:
          severity: warning
          rule: evictions
        annotations:
          summary: "{{ $labels.instance }} is evicting items that were used {{ $value | humanizeDuration }} ago"
          description: "Items may be evicted before clients can use them again. Raise -m, or add nodes."

      - alert: LarderSlow
        expr: >-
          histogram_quantile(0.99, rate(larder_command_duration_seconds_bucket{command="get"}[10m]))
          > 0.010
        for: 15m
        labels:
          severity: warning
          rule: latency
        annotations:
          summary: "{{ $labels.instance }}: get p99 latency is {{ $value | humanizeDuration }}"
          description: "This is time spent in the server, excluding the network. Check the host for CPU contention and swapping, and look for clients that send long pipelines."

      - alert: LarderPaused
        expr: rate(larder_stalled_seconds_total{cause="pause"}[5m]) > 0.03
        labels:
          severity: warning
          rule: stalls
        annotations:
          summary: "{{ $labels.instance }} was paused for {{ $value | humanizePercentage }} of the time"
          description: "Requests wait while the server cannot run, and clients may time out. Look for SIGSTOP or a debugger, a frozen container, and a virtual machine that was paused or migrated."

      - alert: LarderPaused
        expr: rate(larder_stalled_seconds_total{cause="pause"}[5m]) >= 0.50
        labels:
          severity: critical
          rule: stalls
        annotations:
          summary: "{{ $labels.instance }} was paused for {{ $value | humanizePercentage }} of the time"
          description: "Requests wait while the server cannot run, and clients may time out. Look for SIGSTOP or a debugger, a frozen container, and a virtual machine that was paused or migrated."

      - alert: LarderThrottled
        expr: >-
          rate(larder_stalled_seconds_total{cause="run_queue"}[5m]) > 0.10
          and ignoring (cause) rate(larder_stalled_seconds_total{cause="throttling"}[5m]) > 0.05
        for: 5m
        labels:
          severity: warning
          rule: stalls
        annotations:
          summary: "CPU throttling keeps {{ $labels.instance }} from running for {{ $value | humanizePercentage }} of the time"
          description: "Requests wait while the server cannot run, and clients may time out. Raise or remove the CPU limit of the container, or CPUQuota in the systemd unit."

      - alert: LarderThrottled
        expr: >-
          rate(larder_stalled_seconds_total{cause="run_queue"}[5m]) >= 0.50
          and ignoring (cause) rate(larder_stalled_seconds_total{cause="throttling"}[5m]) >= 0.25
        for: 5m
        labels:
          severity: critical
          rule: stalls
        annotations:
          summary: "CPU throttling keeps {{ $labels.instance }} from running for {{ $value | humanizePercentage }} of the time"
          description: "Requests wait while the server cannot run, and clients may time out. Raise or remove the CPU limit of the container, or CPUQuota in the systemd unit."

      - alert: LarderWorkerBusy
        expr: rate(larder_worker_cpu_seconds_total[5m]) > 0.90
        for: 10m
        labels:
          severity: warning
          rule: none
        annotations:
          summary: "Worker {{ $labels.worker }} of {{ $labels.instance }} uses {{ $value | humanizePercentage }} of a core"
          description: "Requests are queueing on this worker. If `larder threads` shows that other workers are idle, spread the requests over more connections. If all are busy, raise -t, or add nodes."

      - alert: LarderDescriptorsShort
        expr: memcached_process_open_fds / memcached_process_max_fds > 0.90
        for: 10m
        labels:
          severity: critical
          rule: files
        annotations:
          summary: "{{ $labels.instance }} uses {{ $value | humanizePercentage }} of its file descriptors"
          description: "Once file descriptors run out, no client can connect. Raise LimitNOFILE in the systemd unit, or use ulimit -n."

      - alert: LarderRequestsFail
        expr: |
          sum without (kind) (rate(larder_failed_requests_total[5m])) / rate(larder_requests_total[5m]) > 0.01
          and sum without (kind) (increase(larder_failed_requests_total[5m])) >= 20
        for: 1m
        labels:
          severity: warning
          rule: failures
        annotations:
          summary: "{{ $value | humanizePercentage }} of the requests to {{ $labels.instance }} fail"
          description: "Clients get errors instead of results. Look up the kind of error and the client in `larder stats failures`."

      - alert: LarderRequestsFail
        expr: |
          sum without (kind) (rate(larder_failed_requests_total[5m])) / rate(larder_requests_total[5m]) > 0.50
          and sum without (kind) (increase(larder_failed_requests_total[5m])) >= 20
        for: 1m
        labels:
          severity: critical
          rule: failures
        annotations:
          summary: "{{ $value | humanizePercentage }} of the requests to {{ $labels.instance }} fail"
          description: "Clients get errors instead of results. Look up the kind of error and the client in `larder stats failures`."

      - alert: LarderLoginFailures
        expr: rate(larder_login_failures_total[10m]) > 1
        for: 10m
        labels:
          severity: warning
          rule: logins
        annotations:
          summary: "{{ $labels.instance }} has {{ $value | humanize }} authentication failures per second"
          description: "A client may have the wrong name or password, or someone may be guessing passwords. Correct the client's password, or block its address."

      - alert: LarderCertificateEnds
        expr: |
          (larder_tls_certificate_not_after_timestamp_seconds - time()) / 86400 < 30
          unless 100 * (larder_tls_certificate_not_after_timestamp_seconds - time())
            >= 7 * (larder_tls_certificate_not_after_timestamp_seconds - larder_tls_certificate_not_before_timestamp_seconds)
        for: 5m
        labels:
          severity: warning
          rule: certificate
        annotations:
          summary: "The certificate of {{ $labels.instance }} expires in {{ $value | humanize }} days"
          description: "Clients reject a certificate once it or an intermediate in its file has expired. Replace the certificate file, or remove an intermediate that clients do not need, then send SIGHUP with `systemctl reload larderd`, or `kill -HUP 1` in a container."

      - alert: LarderCertificateEnds
        expr: |
          (larder_tls_certificate_not_after_timestamp_seconds - time()) / 86400 < 7
          unless 20 * (larder_tls_certificate_not_after_timestamp_seconds - time())
            >= larder_tls_certificate_not_after_timestamp_seconds - larder_tls_certificate_not_before_timestamp_seconds
        for: 5m
        labels:
          severity: critical
          rule: certificate
        annotations:
          summary: "The certificate of {{ $labels.instance }} expires in {{ $value | humanize }} days"
          description: "Clients reject a certificate once it or an intermediate in its file has expired. Replace the certificate file, or remove an intermediate that clients do not need, then send SIGHUP with `systemctl reload larderd`, or `kill -HUP 1` in a container."

      - alert: LarderClientCertificateEnds
        expr: |
          (larder_tls_client_certificate_not_after_timestamp_seconds - time()) / 86400 < 30
          unless 100 * (larder_tls_client_certificate_not_after_timestamp_seconds - time())
            >= 7 * (larder_tls_client_certificate_not_after_timestamp_seconds - larder_tls_client_certificate_not_before_timestamp_seconds)
        for: 5m
        labels:
          severity: warning
          rule: certificate
        annotations:
          summary: "A client certificate for {{ $labels.instance }} expires in {{ $value | humanize }} days (subject: {{ $labels.subject }})"
          description: "A client cannot connect once its certificate has expired. Renew the certificate on each host that has it, and restart the client, because its open connections still count as using the old one."

      # Unlike larder_tls_errors_total, this counter ignores health checks that send nothing. A scan that takes less than
      # five minutes leaves the window before the alert fires.
      - alert: LarderHandshakesFail
        expr: increase(larder_dropped_connections_total{kind="tls"}[5m]) >= 10
        for: 10m
        labels:
          severity: warning
          rule: failures
        annotations:
          summary: "TLS keeps failing for clients of {{ $labels.instance }}; `larder doctor` names the client and the cause"
          description: "The client cannot connect, or loses its connection. Check that the client uses TLS, trusts the server's certificate, and presents a valid certificate if one is required."

      - alert: LarderCertificateNotTaken
        expr: increase(larder_tls_refresh_failures_total[1h]) > 0
        labels:
          severity: warning
          rule: certificate
        annotations:
          summary: "{{ $labels.instance }} cannot read its new certificate"
          description: "The previous certificate is still in use. Correct the file that the log names, then send SIGHUP with `systemctl reload larderd`, or `kill -HUP 1` in a container."

      - alert: LarderReloadFailed
        expr: larder_reload_failed > 0
        for: 5m
        labels:
          severity: warning
          rule: reload
        annotations:
          summary: "The last reload of {{ $labels.instance }} failed"
          description: "The previous credentials or settings still apply, and the next start may fail. Do what the log says (`journalctl -t larderd -p err`), then send SIGHUP with `systemctl reload larderd`, or `kill -HUP 1` in a container."

      - alert: LarderSnapshotFails
        expr: increase(larder_snapshot_failures_total[1h]) > 0
        labels:
          severity: warning
          rule: snapshot
        annotations:
          summary: "{{ $labels.instance }} cannot write its snapshot"
          description: "The snapshot at shutdown may fail too, and the next start then has none to load. Find the error with `journalctl -t larderd`, and check the free disk space."

      - alert: LarderFlashFails
        expr: increase(larder_flash_write_errors_total[1h]) + increase(larder_flash_lost_values_total[1h]) > 0
        labels:
          severity: warning
          rule: flash
        annotations:
          summary: "{{ $labels.instance }} cannot read or write its flash file"
          description: "Values that cannot be written remain in memory, which causes evictions. Find the error with `journalctl -t larderd`, and check the free space on the ext_path disk."

      - alert: LarderNodeUnreachable
        expr: larder_cluster_nodes{state="unreachable"} > 0
        for: 5m
        labels:
          severity: critical
          rule: cluster
        annotations:
          summary: "{{ $labels.instance }} cannot reach {{ $value }} nodes of its cluster"
          description: "Clients still send requests to an unreachable node, and get errors or misses for its keys. Check the node's host and network, and start larderd there; if the node is gone for good, remove it with `larder cluster leave NAME`."

      - alert: LarderListsDiffer
        expr: >-
          count by (job, cluster, namespace, app, app_kubernetes_io_instance) (
            count_values by (job, cluster, namespace, app, app_kubernetes_io_instance)
              ("list", larder_cluster_config_checksum)
          ) > 1
        for: 15m
        labels:
          severity: warning
          rule: cluster
        annotations:
          summary: "Nodes of {{ $labels.job }} {{ $labels.app_kubernetes_io_instance }} have different node lists"
          description: "Clients disagree about which node owns a key. If this lasts longer than a minute, run `larder cluster join` again for one of the nodes."

      # Rebalancing pauses replication for a few minutes.
      - alert: LarderCopiesBehind
        expr: larder_copies_behind_seconds > 5
        for: 10m
        labels:
          severity: warning
          rule: copies
        annotations:
          summary: "The replication lag of {{ $labels.instance }} is {{ $value | humanizeDuration }}"
          description: "If either node fails, clients get misses or stale values for its keys. If the peer is down, restart it or start a new host with its name and the node list; it recovers its items from the replicas. If it is gone for good, `larder cluster leave NAME` keeps those items. Restart no other node before that, because a restart drops the replicas."

      - alert: LarderCopiesMisplaced
        expr: larder_copies_misplaced_rules > 0
        for: 15m
        labels:
          severity: warning
          rule: copies
        annotations:
          summary: "Clients of {{ $labels.instance }} write keys that belong on another node; `larder doctor` names the likely cause"
          description: "These keys are not on their primary, so a node failure can cause misses. Make sure that clients can reach every node, and have the node names of `larder cluster nodes`, without weights. If so, run `larder cluster clean --dry-run` to detect their hashing scheme, and set it in --copies on all nodes."

      - alert: LarderCopiesUnmatched
        expr: larder_copies_unmatched_rules > 0
        for: 1h
        labels:
          severity: warning
          rule: copies
        annotations:
          summary: "A rule of --copies on {{ $labels.instance }} matches no key"
          description: "Keys that no rule covers are lost when their node fails. Compare the prefix with the output of `larder keys`; it must include the namespace that the client adds. Correct --copies on all nodes."

      # A new node is not listed until it has joined.
      - alert: LarderCopiesUnlisted
        expr: larder_copies_unlisted > 0
        for: 1h
        labels:
          severity: warning
          rule: copies
        annotations:
          summary: "{{ $labels.instance }} is missing from its own node list"
          description: "It replicates nothing, and holds no replicas for other nodes. Set --advertise to this node's name and port as `larder cluster nodes` prints them, or add the node with `larder cluster join`."

  # For a primary and its standby (--pair). A minute of lag allows for the restart of a node.
  - name: larder-pair
    rules:
      - alert: LarderPairUnchecked
        expr: >-
          larder_pair_health_check_age_seconds > 60
          and ignoring (role) larder_pair_role{role="primary"} == 1
        labels:
          severity: warning
          rule: pair
        annotations:
          summary: "No failover: no health check has reached the primary {{ $labels.instance }} for {{ $value | humanizeDuration }}"
          description: "HAProxy is not running or cannot check the primary, so clients depend on a single node. Make sure that no firewall blocks the primary's admin port, and that HAProxy is running with that port as its `check port`. To test it, run `curl http://PRIMARY:9150/readyz` on an HAProxy host."

      - alert: LarderPairStandbyServes
        expr: >-
          larder_pair_idle_seconds < 10
          and larder_pair_primary_ready_seconds - larder_pair_idle_seconds > 15
          and ignoring (role) larder_pair_role{role="standby"} == 1
        for: 1m
        labels:
          severity: warning
          rule: pair
        annotations:
          summary: "Clients are using the standby {{ $labels.instance }} although the primary is ready"
          description: "These clients depend on the standby alone, and keys that clients change on both nodes become misses. Find them with `larder clients` on the standby. They must connect through HAProxy, and their HAProxy must reach the primary's cache port and health-check port."

      - alert: LarderPairStandbyUnreachable
        expr: >-
          larder_pair_lag_seconds > 60
          and ignoring (state) larder_pair_state{state="apart"} == 1
          and ignoring (role) larder_pair_role{role="primary"} == 1
        labels:
          severity: warning
          rule: pair
        annotations:
          summary: "The primary {{ $labels.instance }} has had no contact with its standby for {{ $value | humanizeDuration }}"
          description: "There is no failover until the standby is back. Start the standby, or a new host with its name, and make sure that each node can reach the other's cache port."

      - alert: LarderPairPrimaryUnreachable
        expr: >-
          larder_pair_lag_seconds > 60
          and ignoring (state) larder_pair_state{state="apart"} == 1
          and ignoring (role) larder_pair_role{role="standby"} == 1
        labels:
          severity: warning
          rule: pair
        annotations:
          summary: "The standby {{ $labels.instance }} has had no contact with its primary for {{ $value | humanizeDuration }}"
          description: "If the primary is down, only the standby has the items, and a restart drops its replicas. If the primary is running, make sure that each node can reach the other's cache port. Otherwise start it, or a new host with its name; it recovers the items from the standby. If the standby has to restart first, save its items with `larder dump FILE`."

      - alert: LarderPairSettingsDiffer
        expr: >-
          larder_pair_lag_seconds > 60
          and ignoring (state) larder_pair_state{state="other-settings"} == 1
        labels:
          severity: warning
          rule: pair
        annotations:
          summary: "{{ $labels.instance }} and its peer disagree about --pair"
          description: "Nothing is replicated, so a failover would cause misses or stale values. Give both nodes the same `pair` line, with the same names in the same order, and restart the node that you changed. A new standby also refuses if it has more items than the primary; `larder doctor` there says how to go on."

      - alert: LarderPairLagging
        expr: >-
          larder_pair_lag_seconds > 10
          and ignoring (state) larder_pair_state{state=~"current|filling"} == 1
        for: 5m
        labels:
          severity: warning
          rule: pair
        annotations:
          summary: "The replication lag of {{ $labels.instance }} is {{ $value | humanizeDuration }}"
          description: "A failover would cause misses or stale values. Check the CPU load of both nodes and the network between them, and restart neither until `larder cluster nodes` shows the peer as current."

      - alert: LarderPairMemoryDiffers
        expr: larder_pair_limit_differs{limit="memory"} > 0
        for: 15m
        labels:
          severity: warning
          rule: pair
        annotations:
          summary: "{{ $labels.instance }} and its peer have different memory limits"
          description: "The smaller node cannot hold all items of the larger one, so a failover or a restart loses some. Give both nodes the same -m."

      - alert: LarderPairItemSizeDiffers
        expr: larder_pair_limit_differs{limit="item_size"} > 0
        for: 15m
        labels:
          severity: warning
          rule: pair
        annotations:
          summary: "{{ $labels.instance }} and its peer have different item size limits"
          description: "Values that only one node accepts are lost in a failover or a restart. Raise -I on the node with the smaller limit."
