"""Only a deploy ends the wait of a service that `docker stack deploy` has added beside a former writer."""

from types import SimpleNamespace

import pytest

from flota.docker_api import stack_deploys
from flota.docker_api.translation import original_spec
from flota.docker_api.translation.fields import Fields
from flota.manager.control.services import create_as_requested, update_as_requested
from flota.manager.homes.placement import lost_writers
from flota.stacks.translation.names import IMAGE
from flota.v1.control_pb2 import CreateServiceRequest, UpdateServiceRequest
from flota.v1.objects_pb2 import Task
from tests.unit.manager.control.users import spec, volume

DOCKER = SimpleNamespace(is_from_docker=True)
DEPLOY, UPDATE = {}, {"TaskTemplate": {"Runtime": "container"}}


def writer(name):
    made = spec(name, volume("rows"), "s")
    made.annotations.labels[IMAGE] = made.task.container.image
    return made


def as_given(body, asked, stored=None):
    return original_spec.remember(Fields(body), stack_deploys.last_deploy(DOCKER, Fields(body), asked, stored))


@pytest.mark.parametrize(("body", "waits"), [(UPDATE, True), (DEPLOY, False)])
async def test_only_a_deploy_declares_the_former_writer(swarm, body, waits):
    former, renamed = writer("s_db"), writer("s_postgres")
    await swarm.do("", create_as_requested, CreateServiceRequest(as_given=as_given(DEPLOY, former)), former)
    request = CreateServiceRequest(deployed_services=["s_postgres"])
    added, stored = await swarm.do("", create_as_requested, request, renamed), swarm.cluster.service("s_db")
    former.annotations.labels["note"] = "x"
    update = UpdateServiceRequest(service_id="s_db", spec=former, version=stored.meta.version)
    update.as_given, update.deployed_services[:] = as_given(body, former, stored), ["s_db", "s_postgres"]
    await swarm.do("", update_as_requested, update)
    assert bool(list(lost_writers.bindings(Task(service_id=added.id), swarm.store))) == waits
