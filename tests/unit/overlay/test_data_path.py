"""Which paths are probed, and when lost probes count as lost traffic."""

from random import Random

import pytest

from flota.manager.dispatcher.networks.peers import services_of
from flota.overlay.data_path.loss import Burst, LossHistory
from flota.overlay.data_path.sampling import MAX_CANDIDATES, MAX_NETWORKS, MAX_PATHS, Sampler
from flota.v1.dispatcher_pb2 import NetworkPeer
from flota.v1.objects_pb2 import Service
from flota.v1.specs_pb2 import ContainerSpec


def history_of(*losses, small_passes=False):
    history = LossHistory()
    for lost in losses:
        history.record(Burst(5, lost, small_passes))
    return history


def peers(network_id, nodes, each=1):
    return {
        f"t{node}.{n}": NetworkPeer(network_id=network_id, task_id=f"t{node}.{n}", node_id=f"n{node}")
        for node in range(nodes)
        for n in range(each)
    }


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
    chosen = Sampler(Random(1)).tasks([peers("a", 4, 5), peers("b", 3)], lambda peer: peer.node_id != "n0")
    assert sorted((peer.network_id, peer.node_id) for peer in chosen) == [
        *(("a", f"n{node}") for node in (1, 2, 3)),
        *(("b", f"n{node}") for node in (1, 2)),
    ]


def test_every_node_is_probed_before_any_is_probed_again():
    sampler, networks = Sampler(Random(1)), [peers("a", 3 * MAX_PATHS), peers("b", 3 * MAX_PATHS)]
    probed = [peer.node_id for _ in range(3) for peer in sampler.tasks(networks, lambda _: True)]
    assert len(set(probed)) == len(probed) == 3 * MAX_PATHS


def test_the_work_of_a_sample_does_not_grow_with_the_swarm():
    examined = []
    chosen = Sampler(Random(1)).tasks([peers("a", 1000, 5)], lambda peer: examined.append(peer) or True)
    assert (len(examined), len(chosen)) == (MAX_CANDIDATES, MAX_PATHS)


def test_networks_take_turns():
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
        (ContainerSpec(sysctls={"net.ipv4.icmp_echo_ignore_all": "1"}), False),
    ],
)
@pytest.mark.parametrize("field", ["spec", "previous_spec"])
def test_services_that_can_filter_packets_are_not_probed(container, answers, field):
    service = Service(id="s")
    service.endpoint.virtual_ips.add(network_id="a", address="10.0.1.2/24")
    getattr(service, field).task.container.CopyFrom(container)
    assert [told.answers_probes for told in services_of(service, "")] == [answers]
