"""LAN networks that need kernel features that a test machine may lack: VLAN devices and ipvlan.

The overlay's segments run in this process. The client is in a separate namespace, at the other end of eth0.
"""

import subprocess
import sys
from pathlib import Path
from tempfile import mkdtemp
from typing import Any

from flota.overlay.desired.underlay import Underlay
from flota.overlay.errors import KernelRefused
from flota.overlay.kernel import namespaces
from flota.overlay.tasks import interfaces as attachments
from flota.overlay.tasks.segments import Segments
from flota.v1.objects_pb2 import Network, Task
from flota.v1.specs_pb2 import NetworkSpec
from flota.v1.types_pb2 import Annotations, Driver, IpamConfig, NetworkAttachment
from tests.vm.guest.telling import end, must, tried

WIRE = """
ip netns add client && ip link add eth0 type veth peer name far netns client
ip link set eth0 up && ip -n client link set far up
ip -n client link add link far name far.20 type vlan id 20 && ip -n client link set far.20 up
ip -n client addr add 192.0.2.254/24 dev far && ip -n client addr add 2001:db8::fe/64 dev far nodad
ip -n client addr add 10.20.0.254/24 dev far.20 && ip -n client addr add 10.21.0.254/24 dev far.20
ip link add link eth0 name eth0.30 type vlan id 30 && ip link set eth0.30 up
"""


class _NoTunnels:
    """No network here is encrypted."""

    is_up = False

    def recall(self) -> set[str]:
        return set()


class Node:
    """This machine, with tasks on networks in the LAN."""

    def __init__(self) -> None:
        self.run = Path(mkdtemp())
        self._underlay = Underlay(namespaces.current(), "192.0.2.1", 4789, 1500)
        self.start()

    def start(self) -> None:
        """Start as a restarted worker would."""
        self._segments = Segments(self.run, self._underlay, _NoTunnels())  # type: ignore[arg-type]

    def adopt(self, *task_ids: str) -> None:
        known = attachments.recall(self.run)
        self._segments.take_over({task_id: known[task_id] for task_id in task_ids}, ())

    def attach(self, name: str, network: Network, *addresses: str) -> None:
        task = Task(id=name, networks=[NetworkAttachment(network_id=network.id, addresses=addresses)])
        networks = {network.id: network}
        nothing: Any = dict.fromkeys(networks)
        self._segments.attach(task, attachments.plan(task, networks, self._underlay), networks, nothing)

    def detach(self, name: str) -> None:
        self._segments.detach(name)


def lan(name: str, driver: str, parent: str, *subnets: str) -> Network:
    """Return a LAN network whose gateway is the client."""
    spec = NetworkSpec(annotations=Annotations(name=name), driver=Driver(name=driver), ipv6_enabled=len(subnets) > 1)
    spec.driver.options["parent"] = parent
    ipam = [IpamConfig(subnet=one, gateway=one.replace("0/24", "254").replace("::/64", "::fe")) for one in subnets]
    return Network(id=name, spec=spec, ipam=ipam)


def reaches(address: str) -> bool:
    ping = ["ip", "netns", "exec", "client", "busybox", "ping", "-c1", "-W5", address]
    return subprocess.run(ping, capture_output=True).returncode == 0


def devices() -> set[str]:
    """Return the names of the VLAN devices."""
    lines = Path("/proc/thread-self/net/dev").read_text().splitlines()[2:]
    return {name for line in lines if "." in (name := line.partition(":")[0].strip())}


def vlans(node: Node) -> None:
    guests, phones = (
        lan(name, "macvlan", "eth0.20", f"10.{at}.0.0/24") for name, at in (("guests", 20), ("phones", 21))
    )
    node.attach("guest", guests, "10.20.0.5/24")
    node.attach("phone", phones, "10.21.0.5/24")
    must("tasks answer on the VLAN", reaches("10.20.0.5") and reaches("10.21.0.5"))
    node.detach("guest")
    must("one that has ended answers no longer", not reaches("10.20.0.5"))
    node.start()
    node.adopt("phone")
    must("the device is there as long as a network needs it", devices() == {"eth0.20", "eth0.30"}, devices())
    node.detach("phone")
    must("it goes with the last task, also after a restart", devices() == {"eth0.30"}, devices())
    node.attach("guest", guests, "10.20.0.5/24")
    node.start()
    node.adopt()
    must("or when that task is not taken up", devices() == {"eth0.30"}, devices())
    node.attach("other", lan("other", "macvlan", "eth0.30", "10.30.0.0/24"), "10.30.0.5/24")
    node.detach("other")
    must("a person's device stays", devices() == {"eth0.30"}, devices())
    must("no record is left", not (node.run / "overlay/.vlans").exists())


def ipvlan(node: Node) -> None:
    house = lan("house", "ipvlan", "eth0", "192.0.2.0/24", "2001:db8::/64")
    node.attach("one", house, "192.0.2.70/24", "2001:db8::70/64")
    node.attach("two", house, "192.0.2.71/24", "2001:db8::71/64")
    for _ in range(2):
        must("both answer", all(map(reaches, ("192.0.2.70", "2001:db8::70", "192.0.2.71", "2001:db8::71"))))
        # A replacement task can reuse the addresses at once.
        node.detach("one")
        node.attach("one", house, "192.0.2.70/24", "2001:db8::70/64")
    other = lan("other", "macvlan", "eth0", "192.0.2.0/24")
    try:
        node.attach("third", other, "192.0.2.72/24")
        must("the device has no networks of the other driver", False)
    except KernelRefused as error:
        must("the device has no networks of the other driver", "busy" in str(error), error)
    node.detach("one")
    node.detach("two")
    node.attach("third", other, "192.0.2.72/24")
    must("then it can have them", reaches("192.0.2.72"))
    node.detach("third")


def main() -> int:
    subprocess.run(["sh", "-ec", WIRE], check=True)
    node = Node()
    tried("networks on VLANs", lambda: vlans(node))
    tried("networks of the driver ipvlan", lambda: ipvlan(node))
    return end()


if __name__ == "__main__":
    sys.exit(main())
