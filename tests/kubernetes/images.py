"""Stands in for container images. Each has this host's /usr, and its own /usr/local/bin and /etc."""

import dataclasses
import pathlib
import shutil
import signal

from support import SCRATCH, SOURCE


@dataclasses.dataclass
class Image:
    # Becomes /usr/local/bin.
    programs: pathlib.Path
    entrypoint: list
    stop_signal: int = signal.SIGTERM
    # Becomes the file that LARDER_CONFIG names.
    config: pathlib.Path | None = None


class Registry:
    def __init__(self, programs, previous_source, previous_programs):
        chart = (previous_source / "packaging/kubernetes/larder/Chart.yaml").read_text()
        self.previous_tag = chart.partition("appVersion:")[2].split()[0]
        self.current = _larder("current", SOURCE, programs)
        self.previous = _larder("previous", previous_source, previous_programs)
        empty = SCRATCH / "images/empty"
        empty.mkdir()
        self.haproxy = Image(empty, ["haproxy"], stop_signal=signal.SIGUSR1)
        self.application = Image(empty, ["sleep", "infinity"])

    def pull(self, reference):
        """Any unknown image is an application that does nothing. Scenarios run their clients in its container."""
        name, _, tag = reference.rpartition("/")[2].partition(":")
        if name == "larder":
            return self.previous if tag == self.previous_tag else self.current
        return self.haproxy if name == "haproxy" else self.application


def _larder(name, source, programs):
    directory = SCRATCH / "images" / name
    directory.mkdir(parents=True)
    for program in ("larderd", "larder"):
        shutil.copyfile(programs / program, directory / program)
        (directory / program).chmod(0o755)
    return Image(directory, ["larderd"], config=source / "packaging/docker/larderd.conf")
