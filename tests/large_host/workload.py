"""The steps that the scenarios of the chart and of the budget share."""

from support import check

# Emulation stores about 25 MiB per second, so a larger cache than this gets only a short fill.
FULL_FILL_MAX_MIB = 128
SHORT_FILL_MIB = 32


def page_tables_mib(cache_mib):
    """The kernel keeps a page table in reserve for each huge page, so these cost as much as small pages."""
    return cache_mib / 512


def start_up(nodes, memory_limit, workers):
    for node in nodes:
        node.wait_until_ready()
        check(node.limit_mib() == memory_limit, f"{node.name} has changed its limit to {node.limit_mib()} MiB")
        check(node.stat("threads") == workers, f"{node.name} has {node.stat('threads')} workers instead of {workers}")


def fill(node, memory_limit):
    if memory_limit <= FULL_FILL_MAX_MIB:
        node.fill_until_it_evicts()
    else:
        node.fill(SHORT_FILL_MIB)


def wait_for_replication(nodes, share):
    """Waits until the second node holds that share of what the first one holds."""
    primary, replica = nodes
    primary.guest.wait_for("replication", lambda: replica.stat("bytes") > share * primary.stat("bytes"))
