"""Builds the root file system of the guest."""

import re
import shutil

from support import HERE, SOURCE, run


def build(directory, packages, larderd):
    """Returns the path of an archive in `directory`. unpack.sh has created `packages`."""
    root = directory / "root"
    for name in "bin", "dev", "etc/larder/cluster", "lib":
        (root / name).mkdir(parents=True)
    busybox = packages / "bin/busybox"
    shutil.copy(busybox, root / "bin")
    shutil.copy(HERE / "init.sh", root / "init")
    shutil.copy(next(packages.glob("lib/modules/*/kernel/drivers/block/brd.ko")), root / "lib")

    run("strip", "-o", root / "bin/larderd", larderd)
    run("cc", "-O2", "-o", root / "bin/client", HERE / "client.c", "-lssl")
    run("cc", "-O2", "-o", root / "bin/canary", HERE / "canary.c")
    run("cc", "-shared", "-fPIC", "-o", root / "lib/many_cores.so", SOURCE / "tests/suite/support/many_cores.c")
    libraries = set(re.findall(r"(/\S+) \(0x", run("ldd", root / "bin/larderd", root / "bin/client")))
    run("cp", "--dereference", "--parents", *libraries, root)

    run("openssl", "req", "-x509", "-newkey", "ec", "-pkeyopt", "ec_paramgen_curve:P-256", "-nodes", "-subj", "/CN=larder",
        "-keyout", root / "etc/larder/key.pem", "-out", root / "etc/larder/certificate.pem")
    run("chmod", "-R", "a+rX", root)

    archive = directory / "initramfs"
    run("sh", "-c", 'find . | "$0" cpio -o -H newc -R 0:0 > "$1"', busybox, archive, cwd=root)
    return archive
