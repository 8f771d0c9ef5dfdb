"""The hints for ports that the simulation of remedies cannot have: UDP, ephemeral ones, and wrong addresses."""

import pytest

from flota.specs.networks.listening_ports import UDP
from flota.specs.rollout.port_hints import port_hint
from flota.v1.types_pb2 import PortConfig
from tests.unit.specs.rollout.waiting_tasks import waiting


def bound_to_loopback(port):
    return f"it listens on no port, and has bound port {port} to loopback instead of 0.0.0.0"


@pytest.mark.parametrize("declares_ports", [False, True])
def test_a_target_port_on_loopback_gets_no_command(declares_ports):
    task = waiting([80], error=bound_to_loopback(80), declares_ports=declares_ports)
    assert str(port_hint(task, [])) == " (correct the address on which the program listens)"


def test_an_unpublished_port_on_loopback_can_be_overruled_while_the_target_is_open():
    task = waiting([80, 9100], [80], error=bound_to_loopback(9100))
    assert str(port_hint(task, [])).endswith("--wait-for-ports 80 web)")


@pytest.mark.parametrize(("port", "is_overruled"), [(40000, True), (8000, False)])
def test_a_port_that_the_kernel_may_have_chosen_is_no_wrong_port(port, is_overruled):
    assert ("--wait-for-ports none" in str(port_hint(waiting([80], [port]), []))) == is_overruled


@pytest.mark.parametrize(
    ("listed", "corrected"), [([8080 + UDP, 9100], "9100,80/udp"), ([8080], None), ([80 + UDP], None)]
)
def test_a_listed_port_is_corrected_only_if_it_is_published_with_the_same_protocol(listed, corrected):
    hint = str(port_hint(waiting(listed, protocol=PortConfig.PROTOCOL_UDP, declares_ports=True), []))
    assert hint.endswith(f"--wait-for-ports {corrected} web)") if corrected else not hint
