"""`flota lab up --site`: the assignment of nodes to sites."""

import pytest

from flota.lab import LabError
from flota.lab.layout import Plan
from flota.lab.sites import parse, ports_of

NODES = ["m1", "w1", "w2", "w3"]


def test_nodes_without_a_site_are_public_and_homes_share_a_private_address():
    plan = Plan(1, 3, "198.18.0.0/24", site_specs=("nat=w1", "home=w2", "home=w3"))
    assert plan.addresses() == {"m1": "203.0.113.11", "w1": "203.0.113.101", "w2": "192.168.1.10", "w3": "192.168.1.10"}
    assert plan.sites[0].local_address("w1") == "172.16.1.101"


@pytest.mark.parametrize(
    ("texts", "why"),
    [
        (["office=w1"], "public, nat or home"),
        (["nat"], "NODE"),
        (["nat=w9"], "is none of m1, w1"),
        (["nat=w1", "home=w1"], "in another site"),
        (["home=m1"], "needs an open port"),
    ],
)
def test_a_bad_site_is_refused(texts, why):
    with pytest.raises(LabError, match=why):
        parse(texts, NODES)


def test_a_partition_cannot_split_a_site():
    sites = parse(["nat=w1,w2"], NODES)
    assert "r1" in ports_of(["w1", "w2"], sites)
    with pytest.raises(LabError, match="cannot split"):
        ports_of(["w1", "m1"], sites)
