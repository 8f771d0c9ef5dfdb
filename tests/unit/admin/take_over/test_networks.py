"""An external network keeps what it is, or the plan refuses."""

import json
from pathlib import Path

import pytest

from flota.admin.take_over.plan import make_plan
from flota.v1.specs_pb2 import NetworkSpec
from tests.unit.admin.take_over.projects import facts

FILE = """
services: {db: {image: postgres, networks: {back: {ipv4_address: 172.29.0.10}}}}
networks: {back: {external: true}}
"""
ANSWERS = sorted(Path(__file__).with_name("answers").glob("*.json"))
BACK = json.loads(ANSWERS[0].read_text())["network"]
ICC = "com.docker.network.bridge.enable_icc"


def plan(network=BACK, text=FILE, **fields):
    return make_plan(facts(text, [], docker_networks={"back": network} if network else {}, **fields))


def in_flota(subnet, **fields):
    return {"back": NetworkSpec(ipam=[{"subnet": subnet}], **fields)}


@pytest.mark.parametrize("answers", ANSWERS, ids=lambda path: path.stem)
def test_a_bridge_keeps_its_isolation_and_its_addresses(answers):
    made = plan(json.loads(answers.read_text())["network"])
    spec = made.networks["back"]
    assert (spec.internal, spec.ipam[0].subnet, spec.ipam[0].range) == (True, "172.29.0.0/24", "172.29.0.128/25")
    assert made.refusals == made.warnings == []


def test_macvlan_is_refused_with_the_command_that_creates_it():
    config = {"Subnet": "172.29.0.0/24", "Gateway": "172.29.0.1", "AuxiliaryAddresses": {"nas": "172.29.0.2"}}
    lan = BACK | {"Driver": "macvlan", "Internal": False, "Options": {"parent": "eth0"}, "IPAM": {"Config": [config]}}
    made = plan(lan)
    [refusal] = made.refusals
    assert not made.networks
    assert refusal.endswith(
        ": flota network create --driver macvlan --subnet 172.29.0.0/24 --gateway 172.29.0.1 "
        "--aux-address nas=172.29.0.2 --opt parent=eth0 back"
    )
    [warning] = plan(lan, flota_networks=in_flota("172.29.0.0/24")).warnings
    assert "the driver is macvlan in Docker, but overlay in flota" in warning


@pytest.mark.parametrize(
    ("fields", "reason"),
    [
        ({"Driver": "weave"}, "has the driver weave"),
        ({"Options": {ICC: "false"}}, "enable_icc=false"),
        ({"IPAM": {"Config": [{"Subnet": "172.29.0.8/30"}]}}, "a prefix length"),
    ],
)
def test_what_an_overlay_cannot_keep_is_refused(fields, reason):
    [refusal] = plan(BACK | fields).refusals
    assert reason in refusal
    assert "flota network create --internal --subnet 172.29.0." in refusal


def test_an_option_without_effect_is_not_refused():
    assert not plan(BACK | {"Options": {ICC: "true", "com.docker.network.bridge.name": "br0"}}).refusals


def test_a_network_that_flota_has_is_compared():
    made = plan(flota_networks=in_flota("10.0.1.0/24"))
    assert made.warnings == [
        "network back is internal only in Docker",
        "network back: the subnet is 172.29.0.0/24 in Docker, but 10.0.1.0/24 in flota",
    ]
    assert "172.29.0.10 on network back is outside flota's subnet (10.0.1.0/24)" in made.refusals[0]


def test_a_fixed_address_must_be_available():
    assert "outside flota's subnet" in plan(None).refusals[0]
    same = in_flota("172.29.0.0/24", internal=True)
    assert "in use by web" in plan(flota_networks=same, flota_addresses={("back", "172.29.0.10"): "web"}).refusals[0]
    assert not plan(flota_networks=same, flota_addresses={("back", "172.29.0.10"): "s_db"}).refusals
