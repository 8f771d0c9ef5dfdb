"""Which paths are probed, and when lost probes count as lost traffic."""

import os
import select
import socket
from random import Random
from types import SimpleNamespace

import pytest

from flota.manager.dispatcher.networks.peers import services_of
from flota.overlay.kernel.sock_diag import ipv4_listeners, udp_sockets
from flota.overlay.probing.data_path.loss import TRAIN_SIZE, Burst, LossHistory, PathHistory, PathResult
from flota.overlay.probing.data_path.prober import DataPathProber
from flota.overlay.probing.data_path.sampling import MAX_EXTRA_NETWORKS, MAX_NETWORKS, MAX_NODES, Sampler
from flota.specs.networks.listening_ports import without_ranges
from flota.v1.dispatcher_pb2 import NetworkPeer, NetworkService
from flota.v1.objects_pb2 import Service
from flota.v1.specs_pb2 import ContainerSpec


def history_of(*losses, small_passes=False):
    history = LossHistory()
    for lost in losses:
        history.record(Burst(5, lost, small_passes))
    return history


def peers(network_id, nodes):
    return {f"n{node}": NetworkPeer(network_id=network_id, node_id=f"n{node}") for node in nodes}


@pytest.mark.parametrize(
    ("losses", "is_lossy", "has_recovered"),
    [
        ((5, 5, 5, 5), False, False),
        ((5, 5, 5, 5, 0, 0, 0), False, True),
        ((1, 0, 1, 0, 0, 1, 0, 1), False, False),
        ((5, 5, 5, 5, 5), True, False),
        ((2, 1, 0, 3, 1, 2), True, False),
        ((5, 5, 5, 5, 5, 0, 0), True, False),
        ((5, 5, 5, 5, 5, 0, 0, 0), True, True),
    ],
)
def test_only_a_loss_that_persists_is_reported(losses, is_lossy, has_recovered):
    history = history_of(*losses)
    assert (history.is_lossy, history.has_recovered) == (is_lossy, has_recovered)


def test_only_a_total_loss_of_large_packets_is_blamed_on_the_mtu():
    assert history_of(5, 5, small_passes=True).loses_only_large_packets
    assert not history_of(5, 2, small_passes=True).loses_only_large_packets
    assert not history_of(5, 5).loses_only_large_packets
    assert (history_of(5, 5).share(), history_of(2, 1).share()) == ("all", "about 30 %")


def test_a_small_swarm_is_covered_by_every_sample():
    chosen = Sampler(Random(1)).tasks(lambda: {"a": peers("a", (1, 2, 3)), "b": peers("b", (1, 2))}, ["a", "b"])
    assert sorted((peer.network_id, peer.node_id) for peer in chosen) == [
        *(("a", f"n{node}") for node in (1, 2, 3)),
        *(("b", f"n{node}") for node in (1, 2)),
    ]


def test_any_three_consecutive_samples_cover_384_nodes_across_networks():
    sampler, paths = Sampler(Random(1)), {"a": peers("a", range(300)), "b": peers("b", range(200, 384))}
    samples = [{peer.node_id for peer in sampler.tasks(lambda: paths, ["a"])} for _ in range(8)]
    assert [len(set().union(*samples[first : first + 3])) for first in range(6)] == [384] * 6


def test_the_work_of_a_sample_does_not_grow_with_the_swarm():
    sampler, passes = Sampler(Random(1)), []
    for _ in range(20):
        assert len(sampler.tasks(lambda: passes.append(1) or {"a": peers("a", range(20 * MAX_NODES))}, ["a"])) == 128
    assert len(passes) == 1
    chosen = sampler.tasks(lambda: {f"net{node}": peers(f"net{node}", [node]) for node in range(99)}, ["net0"])
    assert len(chosen) == 1 + MAX_EXTRA_NETWORKS


def test_a_node_with_one_task_among_thousands_is_probed():
    tasks = [NetworkPeer(node_id="busy", service_id="s")] * 5000
    tasks += [NetworkPeer(node_id="quiet", service_id="s"), NetworkPeer(node_id="filtered", service_id="vpn")]
    assert Sampler(Random(1)).by_node(tasks, {"s"}).keys() == {"busy", "quiet"}


def prober_of(*tasks):
    service = NetworkService(service_id="s", answers_probes=True)
    model = SimpleNamespace(by_id=lambda _: ({}, {"s": service}), services=lambda _: [service])
    prober = DataPathProber(None, SimpleNamespace(model=model, node_id="here"), None, None, None, Random(1), None)
    prober._ready = {"a": {peer.task_id: peer for peer in tasks}}
    return prober


def ready_peer(task_id, *, starting):
    return NetworkPeer(network_id="a", task_id=task_id, service_id="s", node_id="n1", ready=True, starting=starting)


def test_a_task_gets_tcp_probes_only_after_its_wait_for_ports():
    waiting = ready_peer("t", starting=True)
    assert prober_of(waiting)._remote_tasks("a") == {"n1": waiting}
    assert not prober_of(waiting)._admits_tcp(waiting, "")
    assert prober_of(ready_peer("t", starting=False))._admits_tcp(waiting, "")


def test_waiting_tasks_do_not_keep_tcp_probes_from_their_node():
    started, waiting = ready_peer("t", starting=False), [ready_peer(f"w{n}", starting=True) for n in range(20)]
    assert prober_of(*waiting[:10], started, *waiting[10:])._remote_tasks("a") == {"n1": started}


def test_only_sockets_that_listen_for_ipv4_are_listed():
    with socket.socket() as plain, socket.socket() as only_bound:
        for one in (plain, only_bound):
            one.bind(("127.0.0.1", 0))
        plain.listen()
        assert {plain.getsockname(), only_bound.getsockname()} & ipv4_listeners().keys() == {plain.getsockname()}


def test_a_listener_whose_queue_is_full_is_recognized():
    with socket.create_server(("127.0.0.1", 0), backlog=0) as server:
        assert not ipv4_listeners()[server.getsockname()]
        with socket.create_connection(server.getsockname()):
            select.select([server], [], [], 30)
            assert ipv4_listeners()[server.getsockname()]


@pytest.mark.parametrize(("share", "least", "most"), [(0.005, 0, 0), (0.03, 80, 100), (0.05, 98, 100)])
def test_a_few_percent_of_loss_is_reported_within_ten_samples_but_half_a_percent_is_not(share, least, most):
    random, reported = Random(1), 0
    for _ in range(100):
        history = PathHistory()
        for _ in range(10):
            lost = sum(random.random() < share for _ in range(TRAIN_SIZE))
            history.record(PathResult(Burst(5, 0), Burst(TRAIN_SIZE, lost), Burst(1, 0)))
        reported += history.is_lossy
        assert not history.is_broken
    assert least <= reported <= most


def test_a_short_outage_does_not_count_as_persistent_loss():
    history = PathHistory()
    for is_down in (1, 1, 1, 1, 0, 0, 0):
        history.record(PathResult(*(Burst(size, size * is_down) for size in (5, TRAIN_SIZE, 1))))
        assert not history.is_lossy
    assert history.has_recovered


def test_a_range_of_ports_needs_no_listener():
    assert without_ranges({21, 80, 81, *range(21000, 21011)}) == {21, 80, 81}


def test_a_far_path_goes_without_a_full_size_probe_only_while_it_is_in_every_sample():
    sampler = Sampler(Random(1))
    samples = ["ab", "a", "ab", "ab", "ab"]
    assert [sampler.without_full_size(paths) for paths in samples] == [set(), {"a"}, {"a"}, set(), {"a", "b"}]


def test_networks_are_sampled_in_rotation():
    sampler, networks = Sampler(Random(1)), {f"net{number}" for number in range(2 * MAX_NETWORKS + 1)}
    turns = [sampler.networks(networks) for _ in range(3)]
    assert [len(turn) for turn in turns] == [MAX_NETWORKS] * 3
    assert set().union(*turns) == networks


@pytest.mark.parametrize(
    ("container", "answers"),
    [
        (ContainerSpec(capability_add=["CAP_SYS_TIME"], sysctls={"net.core.somaxconn": "9"}), True),
        (ContainerSpec(capability_add=["net_admin"]), False),
        (ContainerSpec(capability_add=["ALL"]), False),
        (ContainerSpec(privileged=True), False),
        (ContainerSpec(pre_start=[{"privileged": True}]), False),
        (ContainerSpec(post_start=[{}, {"privileged": True}]), False),
        (ContainerSpec(pre_start=[{}], post_start=[{}], pre_stop=[{"privileged": True}]), True),
        (ContainerSpec(sysctls={"net.ipv4.icmp_echo_ignore_all": "1"}), False),
    ],
)
@pytest.mark.parametrize("field", ["spec", "previous_spec"])
def test_services_that_can_filter_packets_are_not_probed(container, answers, field):
    service = Service(id="s")
    service.endpoint.virtual_ips.add(network_id="a", address="10.0.1.2/24")
    getattr(service, field).task.container.CopyFrom(container)
    assert [told.answers_probes for told in services_of(service, "")] == [answers]


def test_a_bound_udp_socket_is_listed_by_its_address() -> None:
    with socket.socket(type=socket.SOCK_DGRAM) as server:
        server.bind(("127.0.0.1", 0))
        inode = os.fstat(server.fileno()).st_ino
        assert udp_sockets(on_loopback=True)[inode] == server.getsockname()[1]
        assert inode not in udp_sockets(on_loopback=False)
