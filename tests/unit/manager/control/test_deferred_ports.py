"""A service that `migrate` creates stopped leaves a port to Docker until its first start."""

import copy
from functools import partial

import pytest
from google.protobuf import text_format

from flota.manager.dispatcher.networks.peers import services_of
from flota.manager.operations.admission.proposal import Intent, Origin
from flota.manager.operations.services import services
from flota.v1.specs_pb2 import ServiceSpec

PORT = "endpoint { ports { published_port: 8080 target_port: 80 } }"


async def listen(cluster, program):
    node = copy.deepcopy(cluster.node("m1"))
    node.description.listeners.add(port=8080, program=program)
    await cluster.put(node)


async def migrate(swarm, text):
    spec = text_format.Parse(
        f'annotations {{ name: "web" }} task {{ container {{ image: "web" }} }} {text} {PORT}', ServiceSpec()
    )
    await swarm.do("", partial(services.create_service, origin=Origin(Intent.MIGRATION)), spec)


def is_published(cluster):
    service = copy.deepcopy(cluster.service("web"))
    service.endpoint.ports.extend(service.spec.endpoint.ports)
    return any(entry.ports for entry in services_of(service, "ingress"))


async def set_stopped(cluster, swarm, is_stopped):
    spec = copy.deepcopy(cluster.service("web").spec)
    spec.stopped = is_stopped
    await swarm.do("", services.update_service, "web", spec)


async def test_docker_keeps_the_port_until_the_first_start_and_never_gets_it_back(cluster, swarm):
    await listen(cluster, "dockerd")
    await migrate(swarm, "stopped: true")
    await swarm.update("", "web", "task { force_update: 1 }")
    assert not is_published(cluster)
    for is_stopped in (False, True):
        await set_stopped(cluster, swarm, is_stopped)
        assert is_published(cluster)


async def test_a_rollback_that_starts_the_service_ends_the_deferral_too(cluster, swarm):
    await listen(cluster, "dockerd")
    await migrate(swarm, "stopped: true")
    for is_stopped, expected in ((True, False), (False, True), (True, True)):
        service = copy.deepcopy(cluster.service("web"))
        service.spec.stopped = is_stopped
        await swarm.do("", partial(services.restore_service, is_by_hand=True), service.id, service.spec, None)
        assert is_published(cluster) == expected


@pytest.mark.parametrize(("program", "stopped"), [("dockerd", "false"), ("nginx", "true")])
async def test_other_services_take_their_ports_at_once(cluster, swarm, program, stopped):
    await listen(cluster, program)
    await migrate(swarm, f"stopped: {stopped}")
    assert is_published(cluster)


@pytest.mark.parametrize("text", ["stopped: true", "replicated { replicas: 0 }"])
async def test_a_users_own_idle_service_takes_its_ports_at_once(cluster, swarm, text):
    await listen(cluster, "dockerd")
    await swarm.create("", "web", f"{text} {PORT}")
    assert is_published(cluster)
