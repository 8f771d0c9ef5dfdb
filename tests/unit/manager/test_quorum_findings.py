"""Which services look like the members of a quorum, and which changes give up their stable addresses."""

import asyncio
from types import SimpleNamespace

import pytest

from flota.manager.findings.data import released_addresses
from flota.manager.findings.settings import undeclared_quorums
from flota.specs.access.ownership import STACK
from flota.terminal.progress.subnets import losing_stable_addresses
from flota.v1.objects_pb2 import Config, Service
from flota.v1.types_pb2 import Mount

STABLE = {"driver_options": {"stable-address": "true"}}


def member(name, image="etcd", volume="data-NAME", peers="a:2380,b:2380", stack="kv", quorum="", **attachment):
    mounts = [Mount(type=Mount.TYPE_VOLUME, source=volume.replace("NAME", name), target="/data")] if volume else []
    service = Service(id=name, slot_addresses=[{"slot": 1, "network_id": "net", "addresses": ["10.0.1.5/24"]}])
    spec = service.spec
    spec.annotations.name = f"{stack}_{name}"
    spec.annotations.labels[STACK] = stack
    spec.quorum = quorum
    spec.replicated.replicas = 1
    spec.task.container.image = image
    spec.task.container.env.append(f"PEERS={peers}")
    spec.task.container.mounts.extend(mounts)
    spec.task.networks.add(target="net", aliases=[name], **attachment)
    return service


@pytest.mark.parametrize(
    ("first", "second", "is_suggested"),
    [
        ({}, {}, True),
        ({"quorum": "kv"}, {}, True),
        ({"quorum": "kv"}, {"quorum": "vk"}, True),
        ({"quorum": "kv"}, {"quorum": "kv"}, False),
        ({}, {"image": "proxy"}, False),
        ({}, {"stack": "other"}, False),
        ({}, {"volume": ""}, False),
        ({}, {"volume": "data-a"}, False),
        ({}, {"peers": "a-1,b"}, False),
    ],
)
def test_the_setting_is_suggested_for_services_that_look_like_members(first, second, is_suggested):
    findings = asyncio.run(undeclared_quorums(None, [member("a", **first), member("b", **second)]))
    assert ["kv_a, kv_b" in finding for finding in findings] == [True] * is_suggested


@pytest.mark.parametrize(("data", "suggestions"), [(b"\xff routes = [nats://a:6222,b.kv]", 1), (b"a_1 b-1", 0)])
def test_members_may_name_each_other_in_a_config(data, suggestions):
    members = [member(name, peers="") for name in "ab"]
    for service in members:
        service.spec.task.container.configs.add(config_id="routes")
    tables = SimpleNamespace(configs={"routes": Config(spec={"data": data})})
    assert len(asyncio.run(undeclared_quorums(tables, members))) == suggestions


@pytest.mark.parametrize(
    ("before", "after", "warns"),
    [
        (STABLE, None, True),
        (STABLE, {}, True),
        (STABLE, {"addresses": ["10.0.1.6"]}, True),
        (STABLE, {"addresses": ["10.0.1.5"]}, False),
        (STABLE, STABLE, False),
        (STABLE | {"volume": ""}, None, False),
        ({"addresses": ["10.0.1.5"]}, None, False),
    ],
)
def test_giving_up_a_stable_address_warns_if_data_may_record_it(before, after, warns):
    findings = released_addresses(member("a", **before), None if after is None else member("a", **after).spec)
    assert ["10.0.1.5" in finding for finding in findings] == [True] * warns


@pytest.mark.parametrize(("network", "names"), [("net", ["kv_a"]), ("other", [])])
def test_a_renumbering_names_the_services_whose_data_may_record_their_addresses(network, names):
    services = [member("a", **STABLE), member("b", volume="", **STABLE)]
    assert list(losing_stable_addresses(services, {network})) == names
