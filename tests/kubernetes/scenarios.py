"""All scenarios by name, the longest first. Each gets a release that is not installed yet, in a namespace of its own."""

from functools import partial

import discovery
import hosts
import lifecycle
import persistence
import resize
import sidecar
import tls
from release import CLUSTER, PAIR, SHARDED

SCENARIOS = {
    "cluster-resize": partial(resize.resize, topology=CLUSTER),
} | {
    f"{name}-{scenario.__name__.replace('_', '-')}": partial(scenario, topology=topology)
    for scenario in (
        lifecycle.update, lifecycle.rollback, lifecycle.upgrade, lifecycle.drain, tls.tls, hosts.dead_host, lifecycle.install,
    )
    for name, topology in (("cluster", CLUSTER), ("pair", PAIR))
} | {
    "pair-crashing-update": lifecycle.crashing_update,
    "cluster-single-pause": partial(lifecycle.single_pause, topology=CLUSTER, policy="Parallel"),
    "pair-single-pause": partial(lifecycle.single_pause, topology=PAIR, policy="OrderedReady"),
    "pair-drain-during-update": lifecycle.drain_during_update,
    "cluster-scale-up": lifecycle.scale_up,
    "persistence-resize": persistence.resize_and_back,
    "persistence-update": partial(persistence.update, flash_mib=0),
    "persistence-update-flash": partial(persistence.update, flash_mib=192),
    "persistence-add-volumes": persistence.add_volumes,
    "sharded-resize": partial(resize.resize, topology=SHARDED),
    "sharded-resize-empty": resize.resize_empty,
    "cluster-spread-hosts": partial(hosts.spreading, across="", zones="aaa"),
    "cluster-spread-zones": partial(hosts.spreading, across="zones", zones="abcc"),
    "sharded-discovery": discovery.endpoint,
    "sharded-rules": lifecycle.change_rules,
    "sidecar-failover": sidecar.failover,
    "sidecar-ports": sidecar.ports,
}
