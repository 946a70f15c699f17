"""Installs the Debian package into a scratch root, uses and purges it, and checks that no file remains.

The scratch root is an overlay in memory over the root of this host. It has its own network namespace, so that
the default ports are free. The package is built from the list in Cargo.toml and the programs in --programs.

Needs root. Otherwise the exit code is 77, with the reason on standard error.
"""

import argparse
import fcntl
import os
import pathlib
import shutil
import socket
import stat
import struct
import subprocess
import sys
import tempfile
import tomllib
import urllib.request

from pymemcache.client.base import Client

SOURCE = pathlib.Path(__file__).resolve().parents[2]
SKIPPED = 77
TIMEOUT_S = 120
PATH = "/usr/sbin:/usr/bin:/sbin:/bin"

# Files that dpkg, the account tools and this program write.
KEPT = ("var/lib/dpkg/", "var/log/", "var/cache/", "tmp/", "run/", "root/")
KEPT_FILES = {
    "etc/.pwd.lock",
    "etc/passwd-",
    "etc/group-",
    "etc/shadow-",
    "etc/gshadow-",
    "etc/subuid-",
    "etc/subgid-",
    "etc/ld.so.cache",
}


def run(*command, **options):
    """Runs a command that must succeed, and returns its output."""
    done = subprocess.run(
        [str(word) for word in command],
        stdout=subprocess.PIPE,
        stderr=subprocess.STDOUT,
        stdin=subprocess.DEVNULL,
        text=True,
        timeout=TIMEOUT_S * 10,
        env={"PATH": PATH, "DEBIAN_FRONTEND": "noninteractive"},
        **options,
    )
    if done.returncode != 0:
        sys.exit(f"{command} failed with {done.returncode}:\n{done.stdout}")
    return done.stdout


def check(is_so, sentence):
    if not is_so:
        sys.exit(f"not so: {sentence}")


def build(programs, folder):
    """Builds a package from the list in Cargo.toml, as cargo-deb does."""
    manifest = tomllib.loads((SOURCE / "Cargo.toml").read_text())
    package = manifest["package"] | manifest["workspace"]["package"]
    deb = package["metadata"]["deb"]
    tree = folder / "tree"
    subprocess.run(["packaging/stage.sh", programs.resolve(), "target/package/stage"], cwd=SOURCE, check=True)
    for pattern, target, mode in deb["assets"]:
        sources = sorted(source for source in SOURCE.glob(pattern) if source.is_file())
        check(sources, f"{pattern} of Cargo.toml names a file")
        for source in sources:
            path = tree / target
            if target.endswith("/"):
                path = path / source.relative_to(SOURCE / pattern.split("*")[0].rpartition("/")[0])
            path.parent.mkdir(parents=True, exist_ok=True)
            if path.parent == tree / "usr/bin":
                run("strip", "-o", path, source)
            else:
                shutil.copyfile(source, path)
            path.chmod(int(mode, 8))
    control = tree / "DEBIAN"
    control.mkdir()
    depends = deb["depends"].replace("$auto, ", "")
    machine = run("dpkg", "--print-architecture").strip()
    (control / "control").write_text(
        f"Package: {package['name']}\nVersion: {package['version']}-1\nArchitecture: {machine}\n"
        f"Maintainer: {deb['maintainer']} <root@localhost>\nDepends: {depends}\n"
        f"Description: {package['description']}\n"
    )
    for script in ("postinst", "prerm", "postrm"):
        shutil.copyfile(SOURCE / deb["maintainer-scripts"] / script, control / script)
        (control / script).chmod(0o755)
    return pack(tree, folder / "larder.deb")


def pack(tree, made):
    run("dpkg-deb", "--root-owner-group", "-Zgzip", "-z1", "--build", tree, made)
    return made


def build_earlier(folder):
    """Builds a package with only the settings, as a conffile that dpkg compares: so they were before release 0.5.0."""
    tree = folder / "earlier"
    (tree / "DEBIAN").mkdir(parents=True)
    (tree / "DEBIAN/control").write_text(
        "Package: larder\nVersion: 0.0.1\nArchitecture: all\nMaintainer: nobody <root@localhost>\nDescription: settings\n"
    )
    (tree / "DEBIAN/conffiles").write_text(f"/{SETTINGS}\n")
    (tree / SETTINGS).parent.mkdir(parents=True)
    (tree / SETTINGS).write_text("# An earlier comment.\n-m 64\n")
    return pack(tree, folder / "earlier.deb")


# The scratch root.


class Root:
    def __init__(self, folder):
        run("mount", "-t", "tmpfs", "scratch", folder)
        self.upper, work, self.path = folder / "upper", folder / "work", folder / "root"
        for part in (self.upper, work, self.path):
            part.mkdir()
        layers = f"lowerdir=/,upperdir={self.upper},workdir={work}"
        run("mount", "-t", "overlay", "overlay", "-o", layers, self.path)
        run("mount", "--bind", "/proc", self.path / "proc")
        run("mount", "--bind", "/dev", self.path / "dev")
        # Hides the service manager of this host.
        run("mount", "-t", "tmpfs", "run", self.path / "run")

    def run(self, *command):
        return run("chroot", self.path, *command)

    def exists(self, name):
        return os.path.lexists(self.path / name)

    def changes(self):
        """Paths that differ from this host."""
        found = []
        for folder, folders, files in os.walk(self.upper):
            for name in folders + files:
                path = pathlib.Path(folder) / name
                inside = path.relative_to(self.upper)
                if not str(inside).startswith(KEPT) and str(inside) not in KEPT_FILES:
                    if not self.is_as_before(path, "/" / inside):
                        found.append(str(inside))
        return found

    @staticmethod
    def is_as_before(path, before):
        now = path.lstat()
        if stat.S_ISCHR(now.st_mode) and now.st_rdev == 0:
            # Marks a removed file. Fine if this host does not have it.
            return not os.path.lexists(before)
        if not os.path.lexists(before):
            return False
        if stat.S_ISREG(now.st_mode):
            return path.read_bytes() == before.read_bytes()
        return True


# The daemon.


class Daemon:
    """larderd as the unit starts it, with this program instead of systemd."""

    def __init__(self, root, user, command):
        self.socket = socket.socket(socket.AF_UNIX, socket.SOCK_DGRAM)
        notify = root.path / "run/notify"
        notify.unlink(missing_ok=True)
        self.socket.bind(str(notify))
        notify.chmod(0o777)
        self.socket.settimeout(TIMEOUT_S)
        self.log = tempfile.TemporaryFile(mode="w+")
        self.process = subprocess.Popen(
            ["chroot", f"--userspec={user}:{user}", str(root.path), *command],
            stdin=subprocess.DEVNULL,
            stdout=self.log,
            stderr=self.log,
            env={"PATH": PATH, "NOTIFY_SOCKET": "/run/notify"},
        )
        try:
            heard = self.hear()
        except TimeoutError:
            self.process.kill()
            sys.exit(f"{command} is not ready: {self.said()}")
        check(heard.startswith("READY=1\n"), f"{command} is ready: {heard}")

    def hear(self):
        return self.socket.recv(4096).decode()

    def said(self):
        self.log.seek(0)
        return self.log.read()

    def stop(self):
        self.process.terminate()
        check(self.process.wait(TIMEOUT_S) == 0, f"it ends well: {self.said()}")


def converse(address):
    """Sends requests over a socket, then by pymemcache."""
    with socket.create_connection(address, TIMEOUT_S) as client:
        client.sendall(b"set k 5 0 5\r\nvalue\r\nget k\r\nquit\r\n")
        heard = b""
        while part := client.recv(4096):
            heard += part
    check(heard == b"STORED\r\nVALUE k 5 5\r\nvalue\r\nEND\r\n", f"it answers: {heard}")
    client = Client(address, timeout=TIMEOUT_S)
    check(client.set("p", b"1") and client.get("p") == b"1", "pymemcache reads what it wrote")
    number = client.incr("p", 41)
    check(number == 42, f"pymemcache counts to 42: {number}")
    check(client.delete("p", noreply=False), "pymemcache deletes")


def unit(root, name):
    """Lines of a packaged unit, as pairs."""
    text = (root.path / "usr/lib/systemd/system" / name).read_text()
    return [line.split("=", 1) for line in text.splitlines() if "=" in line]


def bring_up_loopback():
    name = struct.pack("16sh", b"lo", 1)
    with socket.socket() as any_socket:
        fcntl.ioctl(any_socket, 0x8914, name)


# The test.

SETTINGS = "etc/larder/larderd.conf"
BACKUPS = "var/lib/larder/backup"
WANTS = "etc/systemd/system/multi-user.target.wants/larderd.service"
TIMER_WANTS = "etc/systemd/system/timers.target.wants/larder-backup.timer"


def install(root, deb):
    shutil.copyfile(deb, root.path / "tmp/larder.deb")
    # Triggers of other packages format manual pages for minutes. A question about settings is an error.
    dpkg = ("dpkg", "--no-triggers", "--force-unsafe-io", "--no-force-confold", "--no-force-confdef")
    root.run(*dpkg, "--install", "/tmp/larder.deb")
    return dpkg


def serve_as_the_unit_says(root):
    settings = dict(unit(root, "larderd.service"))
    user = settings["User"]
    # Folders that systemd creates for the unit, each with a file of the daemon.
    for parent, name in (("run", "RuntimeDirectory"), ("var/lib", "StateDirectory")):
        made = root.path / parent / settings[name]
        made.mkdir(exist_ok=True)
        (made / "left").touch()
    daemon = Daemon(root, user, settings["ExecStart"].split())
    owner = os.stat(f"/proc/{daemon.process.pid}").st_uid
    account = root.run("getent", "passwd", user)
    check(str(owner) == account.split(":")[2], "it runs as the account of the unit")
    converse(("127.0.0.1", 11211))
    converse(("::1", 11211))
    check("curr_items" in root.run("larder", "stats"), "the client program asks it")
    with urllib.request.urlopen("http://127.0.0.1:9150/metrics", timeout=TIMEOUT_S) as page:
        check(b"memcached_up 1" in page.read(), "it has metrics where the exporter has them")
    back_up_as_the_unit_says(root)
    daemon.process.send_signal(1)
    check(daemon.hear().startswith("RELOADING=1\n"), "it reloads")
    check(daemon.hear().startswith("READY=1\n"), "it has reloaded")
    daemon.stop()


def back_up_as_the_unit_says(root):
    lines = unit(root, "larder-backup.service")
    settings = dict(lines)
    user = settings["User"]
    folder = root.path / BACKUPS
    folder.mkdir(exist_ok=True)
    root.run("chown", f"{user}:", f"/{BACKUPS}")
    # A shell replaces the variables as systemd does.
    script = ["set -a"] + [value for name, value in lines if name == "Environment"]
    script += [". " + settings["EnvironmentFile"].lstrip("-"), settings["ExecStart"]]
    run("chroot", f"--userspec={user}:{user}", root.path, "sh", "-ec", "\n".join(script))
    backups = list(folder.glob("backup-*.larder"))
    check(backups, "there is a backup")
    modes = [stat.S_IMODE(backup.stat().st_mode) for backup in backups]
    check(set(modes) == {0o600}, f"only the account can read it: {modes}")


def inside(deb, root):
    conf = root.path / SETTINGS
    install(root, deb.with_name("earlier.deb"))
    changed = conf.read_text() + "-m 128\n"
    conf.write_text(changed)
    dpkg = install(root, deb)
    check(conf.read_text() == changed, "an upgrade from an earlier release keeps changed settings")
    root.run(*dpkg, "--purge", "larder")
    check(not conf.parent.exists(), "a purge removes the settings")

    install(root, deb)
    for name in ("usr/bin/larderd", "usr/bin/larder", SETTINGS, "etc/default/larder-backup", WANTS):
        check(root.exists(name), f"{name} is installed")
    notices = (root.path / "usr/share/doc/larder/THIRD-PARTY-NOTICES").read_text()
    check("======== aws-lc-sys " in notices and "======== proptest " not in notices, "the notices are those of the linked crates")
    check(not root.exists(TIMER_WANTS), "backups are disabled")
    accounts = root.run("getent", "passwd", "larder")
    check(accounts.startswith("larder:"), "there is an account")
    check("is valid" in root.run("larderd", "--config", "/etc/larder/larderd.conf", "--check-config"),
          "the packaged settings are good")
    print("installed")

    serve_as_the_unit_says(root)
    print("served as the unit says")

    # The unchanged settings of Debian's memcached.
    theirs = pathlib.Path("/etc/memcached.conf")
    if theirs.exists():
        shutil.copyfile(theirs, root.path / "tmp/memcached.conf")
        daemon = Daemon(root, "larder", ["/usr/bin/larderd", "--config", "/tmp/memcached.conf"])
        converse(("127.0.0.1", 11211))
        daemon.stop()
        lines = daemon.said().splitlines()
        # The folder of the PID file does not exist, which causes a warning only.
        strange = [line for line in lines if "PID file" not in line]
        check(not strange, f"nothing is wrong with them: {strange}")
        print("served with memcached.conf")

    # Changed settings survive an upgrade and a removal.
    conf.write_text(conf.read_text() + "-m 128\n")
    install(root, deb)
    check(conf.read_text().endswith("-m 128\n"), "an upgrade keeps changed settings")
    # As `systemctl disable` does.
    (root.path / WANTS).unlink()
    install(root, deb)
    check(not root.exists(WANTS), "an upgrade does not enable what was disabled")
    root.run(*dpkg, "--remove", "larder")
    check(not root.exists("usr/bin/larderd") and conf.exists(), "a removal keeps settings")
    root.run(*dpkg, "--purge", "larder")
    backups = list((root.path / BACKUPS).iterdir())
    check(backups and all(backup.stat().st_uid == 0 for backup in backups), "root has the backups")
    shutil.rmtree(root.path / "var/lib/larder")
    left = root.changes()
    check(not left, f"nothing is left: {left}")
    check(not root.exists("run/larder"), "nothing is left in /run")
    print("purged, nothing is left")


def main():
    parser = argparse.ArgumentParser(description=__doc__.splitlines()[0])
    parser.add_argument("--programs", type=pathlib.Path, default=SOURCE / "target/debug")
    parser.add_argument("--deb", type=pathlib.Path, help=argparse.SUPPRESS)
    parser.add_argument("--inside", type=pathlib.Path, help=argparse.SUPPRESS)
    arguments = parser.parse_args()
    if arguments.inside:
        bring_up_loopback()
        inside(arguments.deb, Root(arguments.inside))
        return
    tried = subprocess.run(
        ["unshare", "--mount", "--net", "true"], stderr=subprocess.PIPE, text=True, check=False
    )
    if os.geteuid() != 0 or tried.returncode != 0:
        print(f"not tested: a scratch root needs root {tried.stderr}", file=sys.stderr)
        sys.exit(SKIPPED)
    with tempfile.TemporaryDirectory() as name:
        folder = pathlib.Path(name)
        deb = build(arguments.programs, folder)
        build_earlier(folder)
        (folder / "scratch").mkdir()
        again = [sys.executable, __file__, "--inside", folder / "scratch", "--deb", deb]
        # The namespaces end all mounts and processes with this program.
        inner = ["unshare", "--mount", "--net", "--pid", "--mount-proc", "--fork", "--kill-child"]
        sys.exit(subprocess.run([str(word) for word in inner + again], check=False).returncode)


main()
