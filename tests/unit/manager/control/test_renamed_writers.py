"""Only a deploy ends the wait of a service that `docker stack deploy` has added beside a former writer."""

from functools import partial
from types import SimpleNamespace

import pytest

from flota.docker_api import stack_deploys
from flota.docker_api.translation import original_spec
from flota.docker_api.translation.fields import Fields
from flota.manager.homes.placement import lost_writers
from flota.manager.operations.services import services
from flota.stacks.translation.names import IMAGE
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
    stored = await swarm.do("", services.create_service, former, "", as_given(DEPLOY, former))
    added = await swarm.do(
        "", partial(services.create_service, deployed=["s_postgres"], awaits_former_writer=True), renamed
    )
    former.annotations.labels["note"] = "x"
    update = partial(services.update_service, deployed=["s_db", "s_postgres"])
    await swarm.do("", update, "s_db", former, None, as_given(body, former, stored))
    assert bool(list(lost_writers.bindings(Task(service_id=added.id), swarm.store))) == waits
