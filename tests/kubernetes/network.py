"""The pod network: a bridge in the test's network namespace, and another namespace for each pod."""

import ipaddress
import itertools

from support import run

GATEWAY = ipaddress.ip_address("10.0.0.1")
_numbers = itertools.count(1)


def create_bridge():
    _ip("link set lo up", "link add pods up type bridge", f"address add {GATEWAY}/16 dev pods")


def _ip(*commands, enter=()):
    run(*enter, "ip", "-batch", "-", input="\n".join(commands))


class PodNetwork:
    """A network namespace with an address that no pod has had before. `enter` is the prefix for commands in it."""

    def __init__(self):
        number = next(_numbers)
        self.name = f"pod{number}"
        self.address = str(GATEWAY + number)
        self.enter = ["nsenter", f"--net=/run/netns/{self.name}"]
        _ip(f"netns add {self.name}", f"link add {self.name} up master pods type veth peer name eth0 netns {self.name}")
        _ip("link set lo up", "link set eth0 up", f"address add {self.address}/16 dev eth0", enter=self.enter)

    def remove(self):
        _ip(f"link delete {self.name}", f"netns delete {self.name}")
