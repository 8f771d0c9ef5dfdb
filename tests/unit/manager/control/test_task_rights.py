"""Which tasks an operator may enter. ben operates the stack shop."""

import pytest

from flota.manager.access.owners import caller_of, current_rights
from flota.manager.access.task_rights import check_entry
from flota.v1.objects_pb2 import Task
from flota.v1.users_pb2 import Owner
from tests.unit.manager.control.users import denied, log, named, spec


def enter(swarm, text="", **fields):
    tx = swarm.store.trial()
    task = Task(id="t1", service_annotations=named("web", "shop"), spec=spec("web", text).task, **fields)
    check_entry(tx, current_rights(tx, caller_of(Owner(user="ben", serial="1"))), task, "exec")


async def test_a_task_belongs_to_the_current_stack_of_its_service_while_that_exists(swarm):
    moved = await swarm.create("", "web", stack="bank")
    with denied("is of the stack bank"):
        enter(swarm, service_id=moved.id)
    enter(swarm, service_id="removed")


async def test_a_debug_task_whose_target_is_gone_needs_an_admin(swarm):
    with denied("debugs is gone"):
        enter(swarm, one_off={"target_id": "gone"})


@pytest.mark.parametrize(
    ("text", "refusal"),
    [
        ("task { container { capability_add: 'CAP_SYS_ADMIN' } }", "needs the role admin"),
        ("task { container { oom_score_adj: -1 } }", "a negative OOM score adjustment"),
        ("task { networks { target: 'removed' } container { secrets { secret_id: 'removed' } } }", None),
        (log("syslog", "syslog-address", ""), None),
        (log("syslog", "syslog-tls-key", ""), None),
        (log("syslog", "tag", "localhost"), None),
    ],
)
async def test_only_a_privileged_setting_keeps_an_operator_out(swarm, text, refusal):
    with denied(refusal):
        enter(swarm, text)
