"""Runs a full, compressing larderd in a unit with a real memory limit, and fails if the kernel runs out of memory for it.

Usage: memory.py SCENARIO. units.sh calls it in the virtual machine of boot.sh.
"""

import contextlib
import itertools
import pathlib
import random
import re
import socket
import subprocess
import sys
import time

UNIT_MIB = 128
READERS = 200
WRITERS = 200
PAGE_SIZE = 200_000
# Both shares of the queues have at least this size together.
QUEUES_SIZE = (8 << 20) + (512 << 10)
DELETES = 1_000_000
# One in this many deleted keys has a session.
SESSION_ONE_IN = 10
# How many of those logouts release 0.7.0 undoes after a failback, if no memory limit kills its standby.
UNDONE_MAX = 82_540

RANDOM = random.Random(1)
PHRASES = [b"<td>%s</td>" % RANDOM.randbytes(12).hex().encode() for _ in range(300)]
TEXT = b"".join(RANDOM.choices(PHRASES, k=60_000))


def systemctl(*words):
    return subprocess.check_output(["systemctl", *words], text=True).strip()


def wait_until(description, condition):
    deadline = time.monotonic() + 600
    while not condition():
        assert time.monotonic() < deadline, f"timed out waiting for {description}"
        time.sleep(0.5)


class Client:
    def __init__(self, address):
        self.socket = socket.socket()
        self.socket.settimeout(600)
        # With the defaults of loopback, the client's kernel would take whole replies off the server's hands.
        self.socket.setsockopt(socket.SOL_SOCKET, socket.SO_RCVBUF, 64 << 10)
        self.socket.setsockopt(socket.IPPROTO_TCP, socket.TCP_MAXSEG, 1460)
        self.socket.connect((address, 11211))

    def send(self, requests):
        self.socket.sendall(requests + b"mn\r\n")

    def receive(self):
        reply = bytearray()
        while not reply.endswith(b"MN\r\n"):
            part = self.socket.recv(1 << 20)
            if not part:
                raise ConnectionError("the server has closed the connection")
            reply += part
        return reply

    def ask(self, requests, batch_count=2000):
        """Sends an iterable of requests in batches, and returns all replies."""
        requests = iter(requests)
        replies = bytearray()
        while batch := b"".join(itertools.islice(requests, batch_count)):
            self.send(batch)
            replies += self.receive()
        return replies


class Node:
    """An instance whose `-m` is as large as its unit, so that larderd has to lower it."""

    def __init__(self, address, *settings):
        self.address = address
        name = f"memory{address[-1]}"
        self.unit = f"larderd@{name}.service"
        lines = [f"listen {address}", f"-m {UNIT_MIB}", "-t 4", *settings, ""]
        pathlib.Path(f"/etc/larder/{name}.conf").write_text("\n".join(lines).format(state=f"/var/lib/larder-instances/{name}"))
        directory = pathlib.Path(f"/run/systemd/system/{self.unit}.d")
        directory.mkdir()
        # An inherited OOMScoreAdjust or a restart would hide a kill, and the watchdog would end a frozen node.
        limits = f"MemoryMax={UNIT_MIB}M MemorySwapMax=0 OOMScoreAdjust=0 Restart=no WatchdogSec=0"
        (directory / "test.conf").write_text("\n".join(["[Service]", *limits.split(), ""]))
        systemctl("daemon-reload")
        systemctl("start", self.unit)
        assert int(self.cgroup_file("memory.max")) == UNIT_MIB << 20

    def __enter__(self):
        return self

    def __exit__(self, *_):
        assert self.show("Result") == "success", f"{self.unit} has ended with {self.show('Result')}"
        assert "\noom 0\n" in self.cgroup_file("memory.events")
        systemctl("kill", "--signal=CONT", self.unit)
        status = pathlib.Path(f"/proc/{self.show('MainPID')}/status").read_text()
        resident = int(re.search(r"VmHWM:\s*(\d+)", status)[1]) >> 10
        peak = int(self.cgroup_file("memory.peak")) >> 20
        limit = self.number("limit_maxbytes") >> 20
        print(f"  limit {limit} MiB, peak {resident} MiB resident and {peak} MiB with sockets and cached files")

    def show(self, name):
        return systemctl("show", "--value", f"--property={name}", self.unit)

    def cgroup_file(self, name):
        return pathlib.Path(f"/sys/fs/cgroup{self.show('ControlGroup')}/{name}").read_text()

    def ask(self, requests, **options):
        return Client(self.address).ask(requests, **options)

    def stat(self, name):
        reply = self.ask([b"stats\r\nstats larder\r\nstats cluster\r\n"]).decode()
        return re.search(rf"STAT {name} (\S+)", reply)[1]

    def number(self, name):
        return int(self.stat(name))

    def fill(self, is_full=lambda node: node.number("evictions") > 5000 and node.number("compressed_items") > 0):
        """Stores pages that compress, and rows that do not. Returns the number of pages."""
        for first in range(0, 10_000, 10):
            self.ask(store(b"page:%d" % number, page(number)) for number in range(first, first + 10))
            self.ask(store(b"row:%d:%d" % (first, number), RANDOM.randbytes(500)) for number in range(2000))
            if is_full(self):
                return first + 10
        raise AssertionError("the cache does not get full")

    def read_pages(self, page_count, prepare=lambda: None):
        """Many clients request pages, and read the replies only after another client has written more rows."""
        found = self.ask(b"mg page:%d k u q\r\n" % number for number in range(page_count))
        numbers = [int(number) for number in re.findall(rb"page:(\d+)", found)]
        clients = [Client(self.address) for _ in range(READERS)]
        hits = 0
        for _ in range(3):
            prepare()
            requested = [RANDOM.sample(numbers, 2) for _ in clients]
            for client, pages in zip(clients, requested):
                client.send(b"get page:%d page:%d\r\n" % tuple(pages))
            self.ask(store(b"row:%d" % RANDOM.getrandbits(64), RANDOM.randbytes(500)) for _ in range(2000))
            for client, pages in zip(clients, requested):
                reply = client.receive()
                hits += all(page(number) in reply for number in pages)
        assert hits > 2 * READERS, f"only {hits} requests have found their pages"

    def write_pages(self, prepare=lambda: None):
        """Many clients send pages while the daemon does not run, as when it has used up its CPU quota."""
        clients = [Client(self.address) for _ in range(WRITERS)]
        for client in clients:
            client.socket.setsockopt(socket.SOL_SOCKET, socket.SO_SNDBUF, 2 * PAGE_SIZE)
            client.ask([b"mg missing\r\n"])
        for burst in range(6):
            prepare()
            systemctl("kill", "--signal=STOP", self.unit)
            for number, client in enumerate(clients):
                client.send(store(b"upload:%d:%d" % (burst, number), RANDOM.randbytes(PAGE_SIZE)))
            systemctl("kill", "--signal=CONT", self.unit)
            for client in clients:
                assert client.receive() == b"MN\r\n"


def page(number):
    start = number * 30_011 % (len(TEXT) - PAGE_SIZE)
    return TEXT[start : start + PAGE_SIZE]


def store(key, value):
    return b"set %s 0 0 %d noreply\r\n%s\r\n" % (key, len(value), value)


def session(number):
    return b"session:%032d" % number


def readers():
    with Node("127.0.0.2") as node:
        node.read_pages(node.fill())


def multigets():
    """Slow readers ask for large values that do not compress, between smaller ones, while others replace them all."""
    with Node("127.0.0.2") as node:
        node.fill()
        values = {b"chunk:%d" % number: RANDOM.randbytes(RANDOM.choice([30_000, 40_000, PAGE_SIZE])) for number in range(300)}
        requested = {Client(node.address): RANDOM.sample(list(values), 20) for _ in range(READERS)}
        assert node.ask(itertools.starmap(store, values.items())) == b"MN\r\n"
        for client, keys in requested.items():
            client.send(b"get %s\r\n" % b" ".join(keys))
        assert node.ask(itertools.starmap(store, values.items())) == b"MN\r\n"
        assert node.number("store_no_memory") == 0
        hits = 0
        for client, keys in requested.items():
            reply = client.receive()
            found = [key for key in keys if b"VALUE %s " % key in reply]
            expected = b"".join(b"VALUE %s 0 %d\r\n%s\r\n" % (key, len(values[key]), values[key]) for key in found)
            assert reply == expected + b"END\r\nMN\r\n"
            hits += len(found)
        assert hits > 15 * READERS, f"only {hits} values were found"


def writers():
    with Node("127.0.0.2") as node:
        node.fill()
        node.write_pages()


def flash():
    with Node("127.0.0.2", "-o ext_path={state}/flash:256m") as node:
        node.read_pages(node.fill(lambda node: node.number("extstore_bytes_written") > 300 << 20))


def queues():
    """Paused clients fill both shares of the queues, while others read pages or write them, with and without flash."""
    key = b"k" * 200
    requests = b"get %s\r\n" % key * 100
    paused = []

    def fill_queues():
        # New clients, because the write timeout may be about to close the earlier ones.
        for client in paused:
            client.socket.close()
        wait_until("empty queues", lambda: node.number("read_buf_bytes") < QUEUES_SIZE // 8)
        node.ask([store(key, b"v" * 300)])
        paused[:] = [Client(node.address) for _ in range(2)]
        for client in paused:
            client.socket.settimeout(3)
            with contextlib.suppress(TimeoutError):
                while True:
                    client.socket.sendall(requests)
        assert node.number("read_buf_bytes") >= QUEUES_SIZE

    with Node("127.0.0.2", "-o ext_path={state}/flash:256m") as node:
        node.read_pages(node.fill(lambda node: node.number("extstore_bytes_written") > 300 << 20), fill_queues)
        node.write_pages(fill_queues)
    systemctl("stop", node.unit)
    # The budget of a flash tier is never quite used up, so this cache has less room left.
    with Node("127.0.0.3") as node:
        node.read_pages(node.fill(), fill_queues)
        node.write_pages(fill_queues)


def snapshot():
    with Node("127.0.0.2", "snapshot {state}/snapshot") as node:
        page_count = node.fill()
        item_count = node.number("curr_items")
        systemctl("restart", node.unit)
        assert node.number("curr_items") > 0.95 * item_count
        node.read_pages(page_count)


def undone_logouts(survivor_role):
    """One node of a pair is frozen while clients delete keys on the other. Returns how many sessions come back."""
    pair = "pair 127.0.0.2,127.0.0.3"
    with Node("127.0.0.3", pair) as standby, Node("127.0.0.2", pair) as primary:
        survivor, absent = (primary, standby) if survivor_role == "primary" else (standby, primary)
        sessions = [session(number) for number in range(0, DELETES, SESSION_ONE_IN)]

        def sessions_on(node):
            return node.ask(b"mg %s q\r\n" % key for key in sessions).count(b"HD")

        def is_in_sync():
            return all(node.stat("pair_state") == "current" and node.number("pair_waiting") == 0 for node in (primary, standby))

        primary.fill()
        primary.ask(store(key, b"user") for key in sessions)
        wait_until("replication", is_in_sync)
        wait_until("the sessions", lambda: sessions_on(standby) == len(sessions))
        systemctl("kill", "--signal=STOP", absent.unit)
        wait_until("the outage", lambda: survivor.stat("pair_state") != "current")
        survivor.ask(b"delete %s noreply\r\n" % session(number) for number in range(DELETES))
        systemctl("kill", "--signal=CONT", absent.unit)
        wait_until("the failback", is_in_sync)
        undone = sessions_on(absent)
        print(f"  {undone} of {len(sessions)} logouts undone")
        return undone


def lone_primary():
    assert undone_logouts("primary") == 0


def lone_standby():
    assert undone_logouts("standby") <= UNDONE_MAX


if __name__ == "__main__":
    # The machine is so small that the kernel's limit for all sockets would drop packets before the unit's limit matters.
    pathlib.Path("/proc/sys/net/ipv4/tcp_mem").write_text("65536 65536 65536")
    scenarios = (readers, multigets, writers, flash, queues, snapshot, lone_primary, lone_standby)
    {scenario.__name__: scenario for scenario in scenarios}[sys.argv[1]]()
