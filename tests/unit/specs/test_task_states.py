"""The kind of a task, stored or derived."""

import pytest

from flota.specs.task_states import CANARY_SLOTS, DEBUG_SLOTS, RELEASE_SLOT, RUN_SLOTS, kind_of
from flota.v1.objects_pb2 import Task


@pytest.mark.parametrize(
    ("task", "kind"),
    [
        (Task(slot=0), Task.KIND_REPLICA),
        (Task(slot=7), Task.KIND_REPLICA),
        (Task(slot=RELEASE_SLOT), Task.KIND_RELEASE_COMMAND),
        (Task(slot=RUN_SLOTS + 1), Task.KIND_RUN),
        (Task(slot=DEBUG_SLOTS + 1), Task.KIND_DEBUG),
        (Task(slot=CANARY_SLOTS + 1), Task.KIND_CANARY),
        (Task(attachment_of="c1"), Task.KIND_NETWORK_ATTACHMENT),
    ],
)
def test_the_kind_of_an_older_releases_task_is_derived(task, kind):
    assert kind_of(task) == kind


def test_a_stored_kind_takes_precedence_over_the_slot():
    assert kind_of(Task(kind=Task.KIND_CANARY, slot=1)) == Task.KIND_CANARY
