"""A stack revision stored as a config may contain only specs that its author is allowed to deploy."""

import pytest

from flota.manager.operations.secrets import secrets_and_configs
from flota.rpc.errors import PermissionDenied
from flota.specs.access.ownership import STACK
from flota.specs.stacks.stack_records import RECORD
from flota.stacks.records import REVISION, pack
from flota.v1.specs_pb2 import ConfigSpec, NetworkSpec
from flota.v1.stack_pb2 import StackRevision
from tests.unit.manager.control.users import BIND, named, spec


def revision(text="", name="web", networks=()):
    service = spec(name, text)
    service.annotations.labels[STACK] = "shop"
    data = pack(StackRevision(stack="shop", revision=1, services=[service], networks=networks))
    return ConfigSpec(annotations=named("shop.revision.1", "shop", **{RECORD: REVISION}), data=data)


@pytest.mark.parametrize(
    ("config", "why"),
    [
        (revision(BIND), "a bind mount needs the role admin"),
        (revision("task { container { secrets { secret_name: 'key' } } }"), "the secret key is of the stack bank"),
        (revision(name="db"), "the service db is of the stack bank"),
        (revision(networks=[NetworkSpec(annotations=named("shop_in", "shop"), ingress=True)]), "network shop_in"),
    ],
)
async def test_an_operator_cannot_store_a_revision_that_they_could_not_deploy(swarm, config, why):
    await swarm.secret("", named("key", "bank"))
    await swarm.create("", "db", "", "bank")
    with pytest.raises(PermissionDenied, match=why):
        await swarm.do("ben", secrets_and_configs.create_file, secrets_and_configs.CONFIG, config)
    plain = ConfigSpec(annotations=named("shop.revision.1", "shop"), data=config.data)
    made = await swarm.do("ben", secrets_and_configs.create_file, secrets_and_configs.CONFIG, plain)
    with pytest.raises(PermissionDenied, match=why):
        await swarm.do("ben", secrets_and_configs.relabel_file, secrets_and_configs.CONFIG, made.id, config)


@pytest.mark.parametrize("text", ["", BIND])
async def test_an_operator_can_store_a_revision_that_matches_the_deployed_services(swarm, text):
    await swarm.create("", "web", text, "shop")
    config = revision(text, networks=[NetworkSpec(annotations=named("shop_default", "shop"))])
    made = await swarm.do("ben", secrets_and_configs.create_file, secrets_and_configs.CONFIG, config)
    assert swarm.store.configs.get(made.id).spec.data == config.data
