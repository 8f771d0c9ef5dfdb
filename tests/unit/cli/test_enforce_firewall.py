"""`flota swarm update --enforce-firewall` against a real leader."""

import copy

import pytest

ALL = [(80, 80), (8080, 8084)]


@pytest.mark.parametrize(
    ("value", "left", "error"),
    [
        ("80", [(8080, 8084)], ""),
        ("8081-8082/tcp", [(80, 80), (8080, 8080), (8083, 8084)], ""),
        ("all", [], ""),
        ("80/udp", ALL, "port 80/udp has no exception"),
        ("8084-8080", ALL, "the range ends before it begins"),
        ("http", ALL, "flota: invalid --enforce-firewall"),
        ("80/icmp", ALL, "flota: invalid --enforce-firewall"),
    ],
)
def test_an_exception_ends_for_exactly_the_named_ports(swarm, flota, value, left, error):
    cluster = copy.deepcopy(swarm.cluster.store.cluster)
    for first, last in ALL:
        cluster.firewall_exemptions.ports.add(owner="shop", first=first, last=last)
    swarm.run(swarm.cluster.put(cluster))
    done = flota("swarm", "update", "--enforce-firewall", value)
    assert (bool(done.status), error in done.err) == (bool(error), True)
    assert [(one.first, one.last) for one in swarm.cluster.store.cluster.firewall_exemptions.ports] == left
