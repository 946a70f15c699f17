"""Scenarios in which the memory limit is lowered, or derived from the container."""

from node import Node
from support import check, report

READERS = 200


def lowered_limit_returns_memory(guest):
    node = Node(guest, 0, 400, ["--memory-limit=192", "--threads=2"])
    node.wait_until_ready()
    node.fill_until_it_evicts()
    usage = node.usage()
    report(f"full: {usage}")
    check(usage.cache_in_huge_pages > 150, "the cache is not in huge pages, which are the ones that stay charged")

    check(node.client("ask", "cache_memlimit 48").strip() == "OK", "the limit was not lowered")
    try:
        guest.wait_for("the container to use less than 80 MiB", lambda: node.charged_mib() < 80, seconds=20)
        # khugepaged must not fill the gaps again.
        guest.run_khugepaged()
    finally:
        report(f"lowered to 48 MiB: the container uses {node.charged_mib():.0f} MiB")
    check(node.charged_mib() < 80, "khugepaged has allocated the returned memory again")
    check(node.stat("curr_items") > 0, "the cache has lost all items")


def automatic_limit_survives(guest, container_mib):
    node = Node(guest, 0, container_mib, ["--memory-limit=auto"])
    node.wait_until_ready()
    serve_slow_readers(guest, node, container_mib)


def automatic_limit_is_not_throttled(guest, high_mib):
    node = Node(guest, 0, 4 * high_mib, ["--memory-limit=auto", "--threads=4"])
    node.wait_until_ready()
    guest.write(f"{node.cgroup}/memory.high", f"{high_mib}M")
    guest.run(f"kill -HUP {node.pid}")
    guest.wait_for("the reload", lambda: node.limit_mib() < high_mib)
    serve_slow_readers(guest, node, high_mib)
    check(guest.counters(f"{node.cgroup}/memory.events")["high"] == 0, "the kernel has throttled the server")


def serve_slow_readers(guest, node, container_mib):
    limit = node.limit_mib()
    check(container_mib / 2 <= limit < container_mib, f"the limit is {limit} MiB")
    node.fill_until_it_evicts()
    guest.run_khugepaged()
    report(f"-m {limit} with {node.stat('threads')} workers: {node.usage()}")

    node.client("readers", READERS)
    node.client("fill", 16)
    guest.run_khugepaged()
    node.check_alive()
    sockets = node.memory_stat()["sock"]
    report(f"with slow readers: {sockets:.0f} MiB in sockets, peak {node.charged_mib('peak'):.0f} of {container_mib} MiB")
    check(node.stat("curr_connections") > READERS, "slow readers were disconnected")
    check(sockets > READERS * 16 / 1024, "the replies do not wait in the server's sockets")
