"""When a socket that accepts only IPv6 counts as a task's listener."""

import pytest

from flota.overlay.tasks.reachable_ports import is_reachable_by_ipv6
from flota.specs.networks.listening_ports import UDP
from tests.unit.overlay.testbed import APP, BACK, INGRESS, changed, network, port, task

IPV4_INGRESS = network(9, "ingress", ipv6=False, ingress=True)


@pytest.mark.parametrize(
    ("networks", "published", "had_ipv4", "counts"),
    [
        pytest.param([BACK], [], False, False, id="other tasks connect by IPv4"),
        pytest.param([BACK, APP], [], False, True, id="other tasks can connect by IPv6"),
        pytest.param([BACK, INGRESS], [], False, False, id="the reverse proxy connects by IPv4"),
        pytest.param([APP, INGRESS], [], True, False, id="a route has been served"),
        pytest.param([INGRESS], [port(8080)], False, True, id="a published port has only had IPv6 clients"),
        pytest.param([INGRESS], [port(8080)], True, False, id="a published port may have IPv4 clients"),
        pytest.param([INGRESS], [port(8080, target_port=81)], False, False, id="another port is published"),
        pytest.param([IPV4_INGRESS], [port(8080)], False, False, id="the ingress network lacks IPv6"),
        pytest.param([BACK], [port(8080, mode="host")], False, True, id="host mode"),
        pytest.param([INGRESS], [port(8080, host_address="127.0.0.1")], False, False, id="on an IPv4 address"),
        pytest.param([INGRESS], [port(8080, host_address="fd00::1")], True, True, id="on an IPv6 address"),
        pytest.param([INGRESS], [port(8080, allow=["10.0.0.0/8"])], False, False, id="only IPv4 is allowed"),
        pytest.param([INGRESS], [port(8080, allow=["fd00::/8"])], True, True, id="only IPv6 is allowed"),
    ],
)
def test_an_ipv6_only_socket_counts_if_the_clients_arrive_by_ipv6(networks, published, had_ipv4, counts):
    web = changed(task("web5", *networks), endpoint={"spec": {"ports": published}}, ipv4_ports=[80] * had_ipv4)
    assert is_reachable_by_ipv6(web, 80, {INGRESS.id}) == counts


def test_the_hosts_network_has_ipv6_clients():
    assert is_reachable_by_ipv6(changed(task("web5"), networks=[{"network_id": "host"}]), 80, {INGRESS.id})


def test_a_published_udp_port_does_not_lead_to_the_tcp_port():
    web = changed(task("web5", INGRESS), endpoint={"spec": {"ports": [port(8080, "udp")]}})
    assert [is_reachable_by_ipv6(web, number, {INGRESS.id}) for number in (80, UDP + 80)] == [False, True]
