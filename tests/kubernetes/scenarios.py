"""All scenarios by name, the longest first. Each gets a release that is not installed yet, in a namespace of its own."""

from functools import partial

import discovery
import lifecycle
import sidecar
import tls
from release import CLUSTER, PAIR

SCENARIOS = {
    f"{name}-{scenario.__name__}": partial(scenario, topology=topology)
    for scenario in (lifecycle.update, lifecycle.rollback, lifecycle.upgrade, lifecycle.drain, tls.tls, lifecycle.install)
    for name, topology in (("cluster", CLUSTER), ("pair", PAIR))
} | {
    "sharded-scaling": discovery.scaling,
    "sharded-discovery": discovery.endpoint,
    "sharded-rules": lifecycle.change_rules,
    "sidecar-failover": sidecar.failover,
    "sidecar-ports": sidecar.ports,
}
