"""Fails if many requests write one cache line that workers share, which would limit a server with many cores.

Usage: check.py LARDERD. Four workers answer single requests under tool.c, so cores and load do not matter.
"""

import os
import re
import socket
import subprocess
import sys
import tempfile
import time
from pathlib import Path

REQUEST_COUNT = 2000
# A line that one request in ten writes changes hands in three of four such requests. The lock of one of the 64 shards
# gets about 0.02.
WRITES_PER_REQUEST_MAX = 0.075
COMPILER = """cc -O2 -DVGA_amd64 -DVGO_linux -DVGP_amd64_linux -fno-stack-protector -fno-builtin -fno-pie -no-pie
    -static -nodefaultlibs -nostartfiles -u _start -Wl,--build-id=none -Wl,-Ttext-segment=0x58000000"""


def pkg_config(*options: str) -> list[str]:
    return subprocess.check_output(["pkg-config", *options, "valgrind"], text=True).split()


def build_tool(folder: Path) -> None:
    for path in Path(pkg_config("--variable=prefix")[0], "libexec/valgrind").iterdir():
        (folder / path.name).symlink_to(path)
    files = [str(Path(__file__).with_name("tool.c")), "-o", f"{folder}/sharing-amd64-linux"]
    subprocess.run([*COMPILER.split(), *files, *pkg_config("--cflags", "--libs"), "-lgcc-sup-amd64-linux"], check=True)


def connect(port: int) -> socket.socket:
    for _ in range(600):
        try:
            return socket.create_connection(("127.0.0.1", port), timeout=60)
        except ConnectionRefusedError:
            time.sleep(0.1)
    sys.exit("error: larderd did not start")


def ask(client: socket.socket, request: bytes, end: bytes = b"END") -> bytes:
    client.sendall(request + b"\r\n")
    reply = b""
    while not reply.endswith(end + b"\r\n"):
        reply += client.recv(65536) or sys.exit(f"error: larderd closed the connection after {reply!r}")
    return reply


def store(client: socket.socket, number: int, value: bytes) -> None:
    ask(client, b"set key:%d 0 0 %d\r\n%s" % (number, len(value), value), b"STORED")


def send(workload: str, port: int) -> None:
    clients = [connect(port) for _ in range(64)]
    if workload == "get with an ACL":
        for client in clients:
            store(client, 0, b"shop secret")
    evicts = workload == "evicting set"
    if evicts:
        # A lower limit keeps the number of shards, and is reached sooner.
        ask(clients[0], b"cache_memlimit 64", b"OK")
    count, size = (36_000, 2000) if evicts else (REQUEST_COUNT, 100)
    for number in range(count):
        clients[0].sendall(b"set key:%d 0 0 %d noreply\r\n%s\r\n" % (number, size, os.urandom(size)))
    stats = ask(clients[0], b"stats")
    if evicts and b"STAT evictions 0\r" in stats:
        sys.exit("error: the cache is not full")
    # A connection gets its final worker after up to 32 requests, and then reads the load of the others once.
    for client in clients * 33:
        ask(client, b"version", b"")
    ask(clients[0], b"get sharing:mark")
    for number in range(REQUEST_COUNT):
        client = clients[number % len(clients)]
        if evicts:
            store(client, -1 - number, os.urandom(2000))
        else:
            ask(client, b"get key:%d" % number)
    ask(clients[0], b"get sharing:mark")


def passes(workload: str, larderd: str, folder: Path) -> bool:
    with socket.create_server(("127.0.0.1", 0)) as listener:
        port = listener.getsockname()[1]
    command = ["valgrind", "-q", "--tool=sharing", "--fair-sched=yes", f"--log-file={folder}/log", larderd]
    command += ["-l", "127.0.0.1", "-p", str(port), "-t", "4", "-m", "2048", "-c", "200"]
    if os.geteuid() == 0:
        command += ["-u", "root"]
    if workload == "get with an ACL":
        (folder / "users").touch(0o600)
        (folder / "users").write_text("shop:secret\nuser shop +@read +@write\n")
        command += ["-Y", f"{folder}/users"]
    with subprocess.Popen(command, env={**os.environ, "VALGRIND_LIB": str(folder)}) as server:
        try:
            send(workload, port)
        finally:
            server.kill()
    busiest = re.search(r"BUSIEST ([1-9]\d*) (.*)", (folder / "log").read_text())
    if not busiest:
        sys.exit("error: the tool saw no shared line, not even a shard's lock")
    writes = int(busiest[1]) / REQUEST_COUNT
    print(f"{workload}: {writes:.3f} writes per request to the busiest shared line, at {busiest[2]}", flush=True)
    return writes <= WRITES_PER_REQUEST_MAX


def main() -> None:
    with tempfile.TemporaryDirectory() as folder:
        build_tool(Path(folder))
        failed = [it for it in ("get", "get with an ACL", "evicting set") if not passes(it, sys.argv[1], Path(folder))]
    if failed:
        sys.exit(f"error: several workers often write one cache line: {', '.join(failed)}")


if __name__ == "__main__":
    main()
