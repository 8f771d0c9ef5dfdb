"""Published ports and routes lead to the target port of each task's own version."""

from random import Random

from flota.overlay.desired.published_ports import ingress_ports, network_change
from flota.reverse_proxy.model import Model
from flota.specs.networks.target_ports import peer_target_ports, target_ports_of
from flota.v1.dispatcher_pb2 import NetworkPeer, NetworkService
from flota.v1.objects_pb2 import Task
from flota.v1.specs_pb2 import ServiceSpec
from tests.unit.overlay.inputs import a_change


def version(port: int) -> ServiceSpec:
    return ServiceSpec(routes=[{"port": port}], endpoint={"ports": [{"published_port": 9000, "target_port": port}]})


OLD, NEW = version(80), version(8080)
SERVICE = NetworkService(service_id="web", routes=NEW.routes, ports=NEW.endpoint.ports)
PEERS = [
    NetworkPeer(service_id="web", task_id=name, addresses=[address], ready=True, target_ports=ports)
    for name, address, ports in (
        ("old", "10.0.0.1/24", target_ports_of(OLD)),
        ("new", "10.0.0.2/24", target_ports_of(NEW)),
        ("of an earlier release", "10.0.0.3/24", {}),
    )
]


def test_a_published_port() -> None:
    rules = network_change({}, ingress_ports([SERVICE], PEERS), Random(1)).replace(",", " ")
    assert all(backend in rules for backend in ("10.0.0.1 . 80 ", "10.0.0.2 . 8080 ", "10.0.0.3 . 8080 "))
    assert "to 10.0.0.1:80\n" in network_change({}, ingress_ports([SERVICE], PEERS[:1]), Random(1))


def test_a_route() -> None:
    model = Model()
    model.apply(map(a_change, [SERVICE, *PEERS]), True)
    assert [target.other_ports for target in model.state().targets] == [{"old": 80}]


def test_a_peer_carries_no_large_port_range() -> None:
    spec = version(80)
    for port in range(10000, 11000):
        spec.endpoint.ports.add(published_port=port, target_port=port)
    assert peer_target_ports(Task(target_ports=target_ports_of(spec))) == target_ports_of(OLD)
