"""Which ports a new version is expected to keep. tests/simulation/lifecycle/test_not_listening.py has histories."""

import pytest

from flota.manager.orchestrator.readiness.earlier_listeners import earlier_listeners
from flota.specs.networks.listening_ports import UDP, set_reported_ports
from flota.v1.objects_pb2 import Service, Task


def task(version, slot=1, ports=(), **fields):
    made = Task(slot=slot, spec={"container": {"image": f"app:{version}"}}, spec_version={"index": version}, **fields)
    made.running_since.seconds = 1
    set_reported_ports(made.status.container, ports)
    return made


@pytest.mark.parametrize(
    ("slots", "new", "expected"),
    [
        pytest.param([[80, 5005], [80]], task(2), [80], id="the ports that all listeners had"),
        pytest.param([[80], []], task(2), [80], id="a passive replica"),
        pytest.param([[80], []], task(1), None, id="a restart may close the port of a single replica"),
        pytest.param([[80], [80]], task(1), [80], id="but not that of all replicas"),
        pytest.param([[40001], [40002]], task(2), None, id="random ports"),
        pytest.param([[80, 40001]], task(2), [80], id="a single replica's high port may be random"),
        pytest.param([[50051]], task(2), None, id="even if it has no other"),
        pytest.param([[50051], [50051]], task(2), [50051], id="two replicas do not share a port by chance"),
        pytest.param([[50051], []], task(2), None, id="a passive replica shares no port"),
        pytest.param([[UDP + 53]], task(2, target_ports={"udp 53": 53}), [UDP + 53], id="a published UDP port"),
        pytest.param([[UDP + 53]], task(2), None, id="which the update unpublishes"),
    ],
)
def test_the_ports_of_earlier_listeners(slots, new, expected):
    found = earlier_listeners(Service(), new, [task(1, slot, ports) for slot, ports in enumerate(slots, 1)])
    assert (found and list(found.ports)) == expected


@pytest.mark.parametrize(("stored", "expected"), [([45123], None), ([80, 45123], [80])])
def test_an_ephemeral_port_that_an_earlier_release_has_stored_does_not_count(stored, expected):
    idle = task(2, earlier_listeners={"ports": stored, "spec_version": {"index": 1}})
    found = earlier_listeners(Service(), idle, [idle])
    assert (found and list(found.ports)) == expected


@pytest.mark.parametrize(("first", "expected"), [([50051], [50051]), ([45123], None)])
def test_an_ephemeral_port_counts_if_two_versions_have_shared_it(first, expected):
    found = earlier_listeners(Service(), task(3), [task(1, ports=first), task(2, ports=[50051])])
    assert (found and list(found.ports)) == expected


def test_a_shared_ephemeral_port_outlasts_the_task_history():
    stored = earlier_listeners(Service(), task(2), [task(1, slot, [50051]) for slot in (1, 2)])
    hung = task(2, earlier_listeners=stored)
    assert earlier_listeners(Service(), hung, [hung]).ports == [50051]
