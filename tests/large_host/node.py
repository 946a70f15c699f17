"""A larderd in a container of the guest, and the memory that the kernel charges to it."""

import dataclasses
import re
import shlex

from support import MIB, SOURCE, Failure, check


@dataclasses.dataclass
class Usage:
    """In MiB."""

    cache: float
    cache_in_huge_pages: float
    # All else that the container needs: it includes sockets, page tables and the resident code, but no other cached files.
    overhead: float
    # Size, part in huge pages, and name of each mapping outside the cache that has huge pages.
    huge_mappings: list

    def __str__(self):
        huge = sum(huge for _, huge, _ in self.huge_mappings)
        return (f"cache {self.cache:.0f} MiB ({self.cache_in_huge_pages:.0f} in huge pages), "
                f"overhead {self.overhead:.0f} MiB ({huge:.0f} in huge pages)")

    def describe_huge_mappings(self):
        largest = sorted(self.huge_mappings, key=lambda mapping: -mapping[1])[:5]
        return ", ".join(f"{huge:.0f} of {size:.1f} MiB at {name}" for size, huge, name in largest) or "none"


def address(number):
    return f"127.0.0.{number + 2}"


class Node:
    def __init__(self, guest, number, container_mib, arguments):
        self.guest = guest
        self.name = f"node{number}"
        self.address = address(number)
        self.cgroup = f"/sys/fs/cgroup/{self.name}"
        self.transport = "tls" if "--enable-ssl" in arguments else "tcp"
        self.container_mib = container_mib
        self.arguments = arguments
        # The nodes share a network, so each listens on its own address instead of all.
        configuration = (SOURCE / "packaging/docker/larderd.conf").read_text()
        configuration = re.sub(r"(?m)^#.*\n", "", configuration)
        configuration = configuration.replace("-l *", f"-l {self.address}").replace("-[::]", self.address)
        guest.write(f"/etc/larder/{self.name}.conf", configuration)
        self._start()

    def _start(self):
        self.pid = int(self.guest.run(f"start_container {self.name} {self.container_mib} {shlex.join(self.arguments)}"))

    def is_running(self):
        return self.guest.attempt(f"test -e /proc/{self.pid}/exe")[0] == 0

    def check_alive(self):
        kills = self.guest.counters(f"{self.cgroup}/memory.events")["oom_kill"]
        check(kills == 0, f"the kernel has killed {self.name} for exceeding its container's limit")
        check(self.is_running(), f"{self.name} has exited")

    def wait_until_ready(self):
        def is_ready():
            self.check_alive()
            return self.guest.attempt(f"wget -q -O /dev/null http://{self.address}:9150/readyz")[0] == 0

        self.guest.wait_for(f"{self.name} to be ready", is_ready)

    def restart(self):
        """Shuts down cleanly, and starts again in a new container with the same files."""
        self.guest.run(f"kill {self.pid} && wait {self.pid} && rmdir {self.cgroup}")
        self._start()
        self.wait_until_ready()

    def client(self, command, argument):
        """Runs a command of client.c."""
        status, output = self.guest.attempt(f"client {self.transport} {self.address} {command} {shlex.quote(str(argument))}")
        if status != 0:
            # A killed process closes its sockets before it is gone.
            self.guest.run("sleep 1")
            self.check_alive()
        check(status == 0, f"`{command} {argument}` failed on {self.name}: {output.strip()}")
        return output

    def stat(self, name, group=""):
        found = re.search(rf"STAT {name} (\S+)", self.client("ask", f"stats {group}".strip()))
        check(found, f"`stats {group}` lacks {name}")
        return int(found[1]) if found[1].isdigit() else found[1]

    def limit_mib(self):
        return self.stat("limit_maxbytes") // MIB

    def fill(self, mib):
        """Stores new items."""
        self.client("fill", mib)
        held = self.stat("bytes") / MIB
        check(held > min(mib, self.limit_mib()) / 2, f"{self.name} holds only {held:.0f} MiB after a fill of {mib}")

    def fill_until_it_evicts(self):
        self.fill(self.limit_mib())
        for _ in range(20):
            self.client("fill", 16)
            if self.stat("evictions") > 0:
                return
        raise Failure(f"{self.name} does not get full")

    def resize_container(self, mib):
        """larderd does not notice this without a reload."""
        self.guest.write(f"{self.cgroup}/memory.max", int(mib * MIB))

    def charged_mib(self, counter="current"):
        return int(self.guest.read(f"{self.cgroup}/memory.{counter}")) / MIB

    def memory_stat(self):
        return {name: size / MIB for name, size in self.guest.counters(f"{self.cgroup}/memory.stat").items()}

    def usage(self):
        self.check_alive()
        cache = cache_in_huge_pages = code = 0
        huge_mappings = []
        for line in self.guest.run(f"mappings {self.pid}").splitlines():
            size, resident, huge, is_not_dumped, addresses, *name = line.split()
            size, resident, huge = (int(kib) / 1024 for kib in (size, resident, huge))
            # Only the cache is left out of core dumps.
            if is_not_dumped == "1":
                cache += resident
                cache_in_huge_pages += huge
            elif name and name[0].startswith("/"):
                code += resident
            elif huge:
                huge_mappings.append((size, huge, " ".join([addresses, *name])))
        check(cache > 0, f"found no mapping of the cache in {self.name}")
        stat = self.memory_stat()
        # A memory file is charged even where it is not mapped in.
        cache = max(cache, stat["shmem"])
        # The guest's programs are charged to no container, so the code is added.
        overhead = self.charged_mib() - (stat["file"] - stat["shmem"]) - cache + code
        return Usage(cache, cache_in_huge_pages, overhead, huge_mappings)
