"""The conditions under which a failed update may roll back automatically."""

import pytest

from flota.manager.operations import changes
from flota.manager.operations.secrets import secrets_and_configs
from flota.manager.operations.services import services
from flota.manager.operations.services.rollbacks import rollback_refusal
from flota.manager.operations.updates import update_status
from flota.v1.audit_pb2 import ListAuditRequest
from tests.unit.manager.control.signatures import ONE, Registry, require
from tests.unit.manager.control.users import copy, named, spec
from tests.unit.worker.images.signing import SigningKey

NEXT = "task { container { image: 'busybox' } } update { failure_action: FAILURE_ACTION_ROLLBACK }"


def refusal(swarm):
    return rollback_refusal(swarm.operations, swarm.cluster.service("web"))


@pytest.mark.parametrize(
    ("text", "why"),
    [
        ("routes { host: 'a.example.com' }", "leads to service other already"),
        ("endpoint { ports { target_port: 80 published_port: 81 } }", "already in use by service other"),
    ],
)
async def test_rollback_is_refused_if_another_service_took_the_route_or_port(swarm, text, why):
    await swarm.create("", "web", text)
    await swarm.do("", services.update_service, "web", spec("web", NEXT))
    assert not refusal(swarm)
    await swarm.create("", "other", text)
    assert why in refusal(swarm)


async def test_a_rollback_is_audited_once(swarm):
    await swarm.create("", "web")
    await swarm.do("", services.update_service, "web", spec("web", NEXT))
    back = update_status.failed(swarm.cluster.service("web"), "", "exit 1", "", 5.0, roll_back=True)
    for service in (back, None):
        group = changes.Group("web", update=[service or copy(swarm.cluster.service("web"))])
        assert await changes.commit(swarm.store, [group]) == (set(), set())
    records = (await swarm.audit.ListAudit(ListAuditRequest(), None)).records
    assert [(one.who, one.subject) for one in records if one.call == "RollbackService"] == [("leader", "web")]


async def test_rollback_is_refused_if_a_secret_was_removed(swarm):
    await swarm.secret("", named("key"))
    await swarm.create("", "web", "task { container { secrets { secret_name: 'key' } } }")
    await swarm.do("", services.update_service, "web", spec("web", NEXT))
    assert not refusal(swarm)
    await swarm.do("", secrets_and_configs.remove_file, secrets_and_configs.SECRET, "key")
    assert refusal(swarm) == "secret key was removed"


@pytest.mark.parametrize(
    ("image", "signed", "allowed"),
    [
        (f"example.com/app@{ONE}", True, True),
        (f"example.com/app@{ONE}", False, False),
        ("example.com/app", True, False),
        (f"example.com/gone@{ONE}", False, False),
    ],
)
async def test_rollback_requires_a_signed_digest_under_a_signature_policy(swarm, image, signed, allowed):
    key = SigningKey()
    swarm.operations.registry = registry = Registry()
    registry.signed = {ONE: [key.sign(ONE)]} if signed else {}
    await swarm.create("", "web", f"task {{ container {{ image: '{image}' }} }}")
    await require(swarm.cluster, example_com=key.public)
    await swarm.update("", "web", NEXT)
    assert (not refusal(swarm)) == allowed
