"""An emulated machine with Debian's kernel, and a shell on its console. It has no network device, and needs no root.

The machine has one core, and larderd is made to see 64. With one core, QEMU can derive the guest's clock from the number
of instructions and skip idle time. A busy host then causes no timeouts in the guest, and waiting costs little.
"""

import os
import select
import shlex
import subprocess

from support import Failure, check

# larderd ignores a container that is larger than its host. QEMU allocates only the part that the guest touches.
MEMORY_MIB = 34 << 10
HUGE_PAGES = "/sys/kernel/mm/transparent_hugepage"
KERNEL_OPTIONS = [
    "console=ttyS0", "loglevel=1", "panic=-1", "transparent_hugepage=always",
    # These only make the emulation faster.
    "mitigations=off", "init_on_alloc=0", "cryptomgr.notests", "nowatchdog", "no_timer_check", "tsc=reliable",
    "clearcpuid=rep_good",
    # QEMU translates a program again whenever it runs at another address.
    "norandmaps",
]
# In seconds of the host. It only ends a run that hangs.
COMMAND_TIMEOUT = 900


class GuestLost(Exception):
    """The guest no longer answers, so no further scenario can run."""


class Guest:
    def __init__(self, packages, initramfs):
        libraries = packages / "usr/lib/x86_64-linux-gnu"
        environment = {
            **os.environ,
            "LD_LIBRARY_PATH": f"{libraries}:{packages}/lib/x86_64-linux-gnu",
            "QEMU_MODULE_DIR": str(libraries / "qemu"),
        }
        command = [
            "setpriv", "--pdeathsig=KILL", packages / "usr/bin/qemu-system-x86_64",
            "-L", packages / "usr/share/qemu", "-L", packages / "usr/share/seabios",
            "-nodefaults", "-nic", "none", "-display", "none", "-serial", "stdio", "-no-reboot",
            "-cpu", "Nehalem", "-icount", "shift=0,sleep=off", "-m", str(MEMORY_MIB),
            "-object", f"memory-backend-ram,id=memory,size={MEMORY_MIB}M,reserve=off", "-machine", "memory-backend=memory",
            "-kernel", next(packages.glob("boot/vmlinuz-*")), "-initrd", initramfs, "-append", " ".join(KERNEL_OPTIONS),
        ]
        self.qemu = subprocess.Popen(command, env=environment, stdin=subprocess.PIPE, stdout=subprocess.PIPE, bufsize=0)

    def __enter__(self):
        self._receive()
        return self

    def __exit__(self, *_):
        self.qemu.kill()
        self.qemu.wait()

    def _receive(self):
        received = b""
        while True:
            output, marker, status = received.rpartition(b"\n@status ")
            if marker and status.endswith(b"\n"):
                return int(status), output.decode(errors="replace")
            is_readable = select.select([self.qemu.stdout], [], [], COMMAND_TIMEOUT)[0]
            part = self.qemu.stdout.read(1 << 16) if is_readable else b""
            if not part:
                raise GuestLost(f"the guest has stopped answering:\n{received.decode(errors='replace')}")
            received += part

    def attempt(self, command):
        """Returns the exit status and the output of a shell command."""
        self.qemu.stdin.write(f"{command}\n".encode())
        return self._receive()

    def run(self, command):
        """Returns the output of a shell command that must succeed."""
        status, output = self.attempt(command)
        check(status == 0, f"`{command}` exited with {status}: {output.strip()}")
        return output

    def read(self, path):
        return self.run(f"cat {path}")

    def write(self, path, text):
        self.run(f"printf '%s\\n' {shlex.join(str(text).splitlines())} > {path}")

    def counters(self, path):
        """Reads a file with a name and a number in each line."""
        return {name: int(number) for name, number in map(str.split, self.read(path).splitlines())}

    def memory_mib(self):
        return int(self.run("grep MemTotal /proc/meminfo").split()[1]) >> 10

    def wait_for(self, description, condition, seconds=120):
        """Polls once in each second of the guest."""
        for _ in range(seconds):
            if condition():
                return
            self.run("sleep 1")
        raise Failure(f"timed out waiting for {description}")

    def run_khugepaged(self):
        """Lets khugepaged do what it would do over hours at its default pace."""
        def passes():
            return int(self.read(f"{HUGE_PAGES}/khugepaged/full_scans"))

        def set_pace(pages, pause_ms):
            self.write(f"{HUGE_PAGES}/khugepaged/pages_to_scan", pages)
            self.write(f"{HUGE_PAGES}/khugepaged/scan_sleep_millisecs", pause_ms)

        # The first pass may have begun before this call.
        target = passes() + 2
        set_pace(1_000_000, 300)
        try:
            self.wait_for("two passes of khugepaged", lambda: passes() >= target)
        finally:
            set_pace(4096, 10_000)
        failures = self.run("grep thp_collapse_alloc_failed /proc/vmstat").split()[1]
        check(failures == "0", "the guest has run out of huge pages, which would hide their effect")

    def check_huge_pages(self):
        """Proves that khugepaged inflates sparse memory here. Without that, every scenario would pass."""
        canary = self.run("canary | cat").strip()

        def huge_kib():
            return int(self.run(f"grep AnonHugePages /proc/{canary}/smaps_rollup").split()[1])

        self.run_khugepaged()
        check(huge_kib() >= 2048, "khugepaged has not turned a sparse range into a huge page")
        self.run("clean_up")
