"""Networks, tasks and peers from which the overlay's desired state is computed."""

from flota.overlay.desired.assignments import Model
from flota.overlay.desired.node_state import DesiredState
from flota.overlay.desired.underlay import Underlay
from flota.overlay.wireguard.encryption import Encryption
from flota.specs.networks.network_options import ENCRYPTED_OPTION
from flota.v1.dispatcher_pb2 import AssignmentChange, NetworkPeer, NetworkService, WanNode
from flota.v1.objects_pb2 import Network, Task

HERE = "192.0.2.1"


def a_network(id: str, *, ingress: bool = False, encrypted: bool = False, ipv6: bool = False) -> Network:
    network = Network(id=id)
    network.spec.ingress, network.spec.ipv6_enabled = ingress, ipv6
    if encrypted:
        network.spec.driver.options[ENCRYPTED_OPTION] = ""
    return network


def a_task(id: str, **addresses: str) -> Task:
    task = Task(id=id, service_id="web")
    for network_id, address in addresses.items():
        task.networks.add(network_id=network_id, addresses=[address])
    return task


def a_peer(network_id: str, id: str, node: int, *addresses: str, ready: bool = True) -> NetworkPeer:
    return NetworkPeer(
        network_id=network_id, task_id=id, service_id="web", addresses=addresses, ready=ready,
        node_id=f"n{node}", vtep=f"192.0.2.{node}",
    )  # fmt: skip


class Here:
    """Node n1 and its network assignments."""

    def __init__(self, *things: Network | NetworkPeer | NetworkService, ipv6: bool = True) -> None:
        self.model, self.tasks = Model(), dict[str, Task]()
        underlay = Underlay(-1, HERE, 4789, 1500, ipv6)
        self.wanted = DesiredState(self.model, self.tasks, Encryption(self.model).keys_with_session, underlay, "n1")
        self.told(*things)

    def told(self, *things: Network | NetworkPeer | NetworkService) -> None:
        self.model.apply(map(a_change, things), complete=False)


def a_change(thing: Network | NetworkPeer | NetworkService | WanNode) -> AssignmentChange:
    match thing:
        case Network():
            return AssignmentChange(network=thing)
        case NetworkPeer():
            return AssignmentChange(peer=thing)
        case WanNode():
            return AssignmentChange(wan_node=thing)
        case _:
            return AssignmentChange(service=thing)
