"""A range of ports means the same as its single ports, and its length does not add to the work of an update."""

import cProfile
from collections import Counter
from random import Random

from hypothesis import given, settings
from hypothesis import strategies as st

from flota.manager.eligibility.demand import host_ports
from flota.overlay.desired import published_ports as publish
from flota.overlay.desired.published_ports import NodePorts, Ports, Target
from flota.overlay.ingress.host_ports import Holder, HostPorts
from flota.overlay.tasks.segments import Uplink, Uplinks
from flota.specs.errors import SpecError
from flota.specs.networks.port_ranges import port_ranges
from flota.specs.networks.target_ports import published_target_ports, target_ports_of
from flota.specs.rules.service import _check_ports, check_endpoint
from flota.specs.syntax.ports import parse_port
from flota.v1.dispatcher_pb2 import NetworkPeer, NetworkService
from flota.v1.objects_pb2 import Task
from flota.v1.specs_pb2 import ServiceSpec
from flota.v1.types_pb2 import EndpointSpec, PortConfig

UPLINK = "169.254.192.1"
UPLINKS = Uplinks(made=1, networks={"app": Uplink((UPLINK,), 1)})
HOLDER = Holder("task", (("app", "10.0.1.5"),), 1000, ())
OPTIONS = [{}, {"protocol": 1}, {"publish_mode": 1}, {"proxy_protocol": 1}, {"allow": ["10.0.0.0/8"]}]
OPTIONS += [{"host_address": "127.0.0.1"}, {"host_address": "::1"}]


@st.composite
def port_lists(draw: st.DrawFn) -> list[PortConfig]:
    """Shuffled ranges that may touch, overlap, exceed the last port, or make the PROXY listeners wrap around."""
    starts = st.sampled_from([0, 100, 120, 140, 4090, 65510])
    ranges = st.tuples(starts, starts, st.sampled_from([40, 20, 1]), st.sampled_from(OPTIONS))
    ports = [
        PortConfig(published_port=published + index, target_port=(target or 1) + index, **options)
        for published, target, length, options in draw(st.lists(ranges, min_size=1, max_size=3))
        for index in range(length)
    ]
    return Random(0).sample(ports, len(ports))


def refusal(check, value) -> str:
    try:
        check(value)
    except SpecError as error:
        return str(error)
    return ""


@settings(deadline=None, max_examples=50)
@given(port_lists())
def test_ranges_give_the_same_results_as_single_ports(ports: list[PortConfig]) -> None:
    endpoint = EndpointSpec(ports=ports)
    unfolded = (folded.port(index) for folded in port_ranges(endpoint) for index in range(folded.length))
    assert Counter(map(str, unfolded)) == Counter(map(str, ports))
    error = refusal(check_endpoint, endpoint)
    assert error == refusal(_check_ports, ports)
    if error:
        return
    assert target_ports_of(ServiceSpec(endpoint=endpoint)) == published_target_ports(ports)
    peer = NetworkPeer(addresses=["10.0.0.5/24"], ready=True, target_ports={"tcp 125": 7000})
    mesh = publish.ingress_ports([NetworkService(ports=ports)], [peer])
    in_node = {}
    for port in ports:
        alone = publish.ingress_ports([NetworkService(ports=[port])], [peer])
        in_node.update(publish.mesh_in_node(alone, (UPLINK, "fd7a::1")))
        for key, target in alone.items():
            assert mesh[key]._replace(at=target.at) == target
    assert dict(publish.mesh_in_node(mesh, (UPLINK, "fd7a::1"))) == in_node


@settings(deadline=None)
@given(st.lists(st.tuples(st.integers(1, 12), st.integers(1, 6), st.sampled_from([None, 0, 100])), max_size=8))
def test_a_port_map_behaves_like_a_dictionary(changes: list[tuple[int, int, int | None]]) -> None:
    ports, expected = Ports(), {}
    for start, length, offset in changes:
        keys = [("udp", start + index) for index in range(length)]
        assert ports.overlaps(keys[0], length) == any(key in expected for key in keys)
        if offset is None:
            ports.discard(keys[0], length)
            expected = {key: target for key, target in expected.items() if key not in keys}
        else:
            ports.put(keys[0], length, Target((), start + offset))
            expected |= {key: Target((), key[1] + offset) for key in keys}
    assert dict(ports) == expected
    assert list(ports.runs()) == list(Ports(expected).runs())


def test_only_the_contested_port_of_a_bound_range_gets_another_inner_number() -> None:
    held = HostPorts.of_runs([(("udp", 100, "127.0.0.1"), 3, (HOLDER,))])
    known = NodePorts()
    for others in ({("udp", 101): Target((), 53)}, {}):
        wanted = {"app": Ports(others)}
        known = held.add_bound(wanted, known, {}, UPLINKS)
        numbers = [publish.inner_number(way) for (way,) in known.values()]
        assert numbers == [100, 65535, 102]
        assert [wanted["app"]["udp", number].port for number in numbers] == [1000, 1001, 1002]


def calls_of_an_update(length: int) -> int:
    """Count the function calls for a TCP and a UDP range that a stack has interleaved, and a host-mode range."""
    numbers = f"10000-{10000 + length}"
    ports = parse_port(f"{numbers}:{numbers}") + parse_port(f"{numbers}:{numbers}/udp")
    ports.sort(key=lambda port: port.published_port)
    service, task = NetworkService(ports=ports), Task(endpoint={"spec": {"ports": ports}})
    held = HostPorts.of_runs([(("udp", 1000), length, (HOLDER,))])
    peers = [NetworkPeer(addresses=[f"10.0.0.{number}/24"], ready=True) for number in (5, 6)]

    def update() -> None:
        check_endpoint(task.endpoint.spec)
        assert not host_ports(task)
        old, new = publish.ingress_ports([service], peers), publish.ingress_ports([service], peers[:1])
        assert publish.without(old, new) == new
        node = publish.mesh_in_node(new, (UPLINK,))
        held.add_unbound({"app": new}, node, {}, UPLINKS)
        assert publish.network_change(old, new, Random(1)).count("add rule") == 3
        assert publish.node_loaded(publish.node_change(NodePorts(), node)) == node

    update()
    with cProfile.Profile() as profile:
        update()
    return sum(entry.callcount for entry in profile.getstats())


def test_the_work_of_an_update_does_not_grow_with_a_range() -> None:
    assert calls_of_an_update(3000) < 1.5 * calls_of_an_update(30)
