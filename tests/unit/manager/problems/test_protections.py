"""Protections that an upgraded swarm has not enabled are reported as problems."""

import copy
from types import SimpleNamespace

import pytest
from google.protobuf import text_format

from flota.admin.upgrade import protections
from flota.client.errors import ClientError
from flota.v1.objects_pb2 import Service
from flota.v1.problems_pb2 import Problem
from flota.v1.types_pb2 import NodeTunnels, OnLoss
from tests.unit.manager.control.cluster import ControlPlane
from tests.unit.manager.problems.support import found

CODES = ("protection-volumes", "protection-tunnels")


async def change(cluster, **settings):
    changed = copy.deepcopy(cluster.store.cluster)
    for name, value in settings.items():
        setattr(changed.spec, name, value)
    await cluster.put(changed)


async def upgraded():
    cluster = ControlPlane()
    await cluster.begin()
    await change(cluster, volume_on_loss=0, node_tunnels=0)
    return cluster


async def add_database(cluster, name, mount=""):
    spec = f'annotations {{ name: "{name}" }} replicated {{ replicas: 1 }}'
    spec += f'task {{ container {{ mounts {{ type: TYPE_VOLUME source: "{name}" target: "/data" {mount} }} }} }}'
    await cluster.put(text_format.Merge(f"spec {{ {spec} }}", Service(id=name)))


async def listed(cluster):
    return await found(cluster.store, cluster.clock.now(), *CODES)


@pytest.mark.parametrize("choice", [OnLoss.ON_LOSS_WAIT, OnLoss.ON_LOSS_EMPTY])
async def test_an_unset_volume_on_loss_policy_is_reported_while_a_service_depends_on_it(choice):
    cluster = await upgraded()
    await add_database(cluster, "chosen", "volume_on_loss: ON_LOSS_WAIT")
    assert [one.severity for one in await listed(cluster)] == [Problem.SEVERITY_ADVICE]
    await add_database(cluster, "db")
    (problem,) = await listed(cluster)
    assert (problem.severity, problem.fix) == (Problem.SEVERITY_WARNING, "flota swarm update --volume-on-loss wait")
    assert problem.text.endswith("one: db")
    await change(cluster, volume_on_loss=choice)
    assert not await listed(cluster)


async def test_tunnels_are_a_problem_only_between_public_addresses():
    cluster = await upgraded()
    await change(cluster, volume_on_loss=OnLoss.ON_LOSS_WAIT)
    await cluster.add_node("w1")
    assert not await listed(cluster)
    public = copy.deepcopy(cluster.node("w1"))
    public.status.address = "203.0.113.7"
    await cluster.put(public)
    assert [one.code for one in await listed(cluster)] == ["protection-tunnels"]
    await change(cluster, node_tunnels=NodeTunnels.NODE_TUNNELS_OFF)
    assert not await listed(cluster)


async def test_an_upgrade_warns_if_it_cannot_read_the_list(monkeypatch, capsys):
    async def refused(_):
        raise ClientError("no manager answers")

    monkeypatch.setattr(protections, "list_problems", refused)
    await protections.print_missing_protections(SimpleNamespace())
    assert "cannot check which protections are still off" in capsys.readouterr().err
