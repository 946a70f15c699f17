"""Checks the memory outside the cache against the table in docs/memory.md, for each feature that adds to it."""

import re

from node import Node, address
from support import MIB, SOURCE, check, report
from workload import fill, page_tables_mib, start_up, wait_for_replication

WORKERS = 64
# The memory limits of the table's columns.
COLUMNS = [128, 1024, 16384]
# The containers are this much larger than the budget, so that a failure shows by how much the budget is exceeded.
SLACK_MIB = 256


def term(row, memory_limit):
    """Returns a cell of the table, in MiB. `row` is the beginning of its name."""
    manual = (SOURCE / "docs/memory.md").read_text()
    cells = re.search(rf"(?m)^\| {re.escape(row)}[^|]*\| (\d+) \| (\d+) \| (\d+) \|$", manual)
    check(cells, f"docs/memory.md lacks the row `{row}`")
    return int(cells[1 + COLUMNS.index(memory_limit)])


class Servers:
    """Nodes with many workers and one feature, whose term is in `row`."""

    def __init__(self, guest, memory_limit, options, row=None, count=1):
        self.guest = guest
        self.memory_limit = memory_limit
        rows = ["The process", *["Every four"] * (WORKERS // 4), "Loading", *([row] if row else [])]
        self.budget = sum(term(name, memory_limit) for name in rows)
        arguments = [f"--memory-limit={memory_limit}", f"--threads={WORKERS}", *options.split()]
        self.nodes = [Node(guest, number, memory_limit + self.budget + SLACK_MIB, arguments) for number in range(count)]
        self.first = self.nodes[0]
        start_up(self.nodes, memory_limit, WORKERS)

    def fill(self):
        fill(self.first, self.memory_limit)

    def check_budget(self):
        self.guest.run_khugepaged()
        problems = []
        for node in self.nodes:
            usage = node.usage()
            budget = self.budget - page_tables_mib(max(0, self.memory_limit - usage.cache))
            report(f"{node.name}: {usage}, budget {budget:.0f} MiB")
            if usage.overhead > budget:
                problems.append(f"{node.name} exceeds its budget (largest in huge pages: {usage.describe_huge_mappings()})")
            # The last huge page can reach beyond the limit.
            if usage.cache > self.memory_limit + 2:
                problems.append(f"the cache of {node.name} exceeds its limit")
        check(not problems, "; ".join(problems))


def pair(guest, memory_limit):
    servers = Servers(guest, memory_limit, f"--pair={address(0)},{address(1)}", "A pair", count=2)
    servers.fill()
    wait_for_replication(servers.nodes, share=0.8)
    servers.check_budget()


def copies(guest, memory_limit):
    guest.write("/etc/larder/nodes", f"version 1\n{address(0)}:11211\n{address(1)}:11211")
    servers = Servers(guest, memory_limit, "--cluster-file=/etc/larder/nodes --copies=blob:=dalli", "`copies`", count=2)
    servers.fill()
    # The client does not hash its keys, so about half of them belong on the other node and are not replicated.
    wait_for_replication(servers.nodes, share=0.25)
    servers.check_budget()


def flash(guest, memory_limit):
    # With an age, values move to flash even if the cache is not full.
    servers = Servers(guest, memory_limit, "-o ext_path=/var/lib/larder/flash:512m,ext_item_age=1", "A [flash tier]")
    node = servers.first
    fill_id = node.client("fill", 64).strip()
    guest.wait_for("writes to flash", lambda: node.stat("extstore_bytes_written") > 32 * MIB)
    node.client("read", fill_id)
    check(node.stat("get_extstore") > 0, "no value was read from flash")
    servers.check_budget()


def tls(guest, memory_limit):
    options = "--enable-ssl -o ssl_chain_cert=/etc/larder/certificate.pem,ssl_key=/etc/larder/key.pem"
    servers = Servers(guest, memory_limit, options)
    # Encryption is too slow here to fill the cache.
    servers.first.fill(20)
    servers.check_budget()


def snapshot(guest, memory_limit):
    servers = Servers(guest, memory_limit, "--snapshot=/var/lib/larder/snapshot --snapshot-rate=0")
    node = servers.first
    servers.fill()
    guest.run(f"kill -USR2 {node.pid}")
    guest.wait_for("a snapshot", lambda: node.stat("snapshot_last_items", "larder") > 0)
    servers.check_budget()
    node.restart()
    check(node.stat("snapshot_restored_items", "larder") > 0, "the snapshot was not loaded")
    servers.check_budget()


def memory_file(guest, memory_limit):
    servers = Servers(guest, memory_limit, "--memory-file=/dev/shm/cache")
    servers.fill()
    check(servers.first.memory_stat()["shmem"] > 16, "the items are not in the memory file")
    servers.check_budget()


def idle_connections(guest, memory_limit):
    servers = Servers(guest, memory_limit, "--conn-limit=20100", "Or 20,000 idle")
    servers.fill()
    servers.first.client("idle", 20_000)
    servers.check_budget()
    check(servers.first.stat("curr_connections") > 20_000, "connections were closed")
