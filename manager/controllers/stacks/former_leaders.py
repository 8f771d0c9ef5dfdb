"""Refuses a deploy that a manager of 0.11.0 could not resume, as long as such a manager may become the leader."""

from collections.abc import Sequence

from flota.manager.store import Transaction
from flota.manager.store.store import MAX_TRANSACTION_BYTES
from flota.specs.features import LARGE_STACKS
from flota.stacks.records import is_new_format
from flota.v1.stack_pb2 import StackChange

# That release deploys this many objects itself.
_ALWAYS_RESUMED = 2000
# What a run stores about a service beside five copies of its name, and about any change beside its message.
_SERVICE_BYTES, _EVENT_BYTES = 250, 25


def check_resumable(tx: Transaction, changes: Sequence[StackChange]) -> None:
    """Raise FailedPrecondition if the run needs a feature level that the swarm lacks."""
    objects = [change for change in changes if change.kind]
    size = sum(_EVENT_BYTES + len(change.message) + len(change.revision) for change in changes)
    size += sum(_SERVICE_BYTES + 5 * len(change.name) for change in objects if change.kind == "service")
    is_too_large = len(objects) > _ALWAYS_RESUMED and size > MAX_TRANSACTION_BYTES
    if is_too_large or any(is_new_format(change.revision) for change in changes):
        tx.check_feature(LARGE_STACKS)
