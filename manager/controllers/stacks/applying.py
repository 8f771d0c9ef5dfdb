"""Applies one change of a run inside a transaction, and records it in the run's log and release."""

from flota.manager.controllers.stacks import members
from flota.manager.controllers.stacks.running_jobs import interrupted_by
from flota.manager.controllers.stacks.supplied_inputs import limit_supplied_images
from flota.manager.controllers.stacks.writes import remove, write
from flota.manager.operations import Operation
from flota.manager.operations.images.signatures import Unproven
from flota.manager.operations.services.update_controls import move_barrier
from flota.manager.store import Transaction
from flota.rpc.errors import FailedPrecondition, FlotaError
from flota.specs.findings import Finding
from flota.specs.messages.diagnostics import diagnostic_of, quoting
from flota.specs.rollout.updates import update_mark
from flota.stacks import changes
from flota.v1.objects_pb2 import Task
from flota.v1.stack_pb2 import StackChange, StackEvent, StackRun


class Interrupts(Exception):
    """The change would stop a running job or release command, so its transaction must not be committed."""

    def __init__(self, change: StackChange, task: Task) -> None:
        super().__init__(change.name)
        self.change, self.task = change, task


def is_newest(tx: Transaction, run: StackRun) -> bool:
    """Whether no later run of the stack has been accepted."""
    stack = tx.stacks.by_name(run.stack)
    return stack is not None and stack.run_id == run.id


def apply(tx: Transaction, op: Operation, run: StackRun, change: StackChange) -> None:
    """Apply one change and log it in `run`. Raises Interrupts, or a FlotaError that names the object."""
    if change.action == StackChange.ACTION_WARN:
        run.events.append(changes.event_of(change))
        return
    if change.action == StackChange.ACTION_MOVE_BARRIER:
        for waiting in filter(None, map(tx.services.by_name, change.service_names)):
            move_barrier(tx, waiting, change.barrier)
        return
    what = f"{change.kind} {change.name}"
    if not is_newest(tx, run):
        # A later run has taken the lock, so only pruning can remain for this run. Skip it, because the later deploy may
        # need the object.
        run.events.add(
            kind=StackEvent.KIND_NOT_REMOVED, text=f"{what}: it is left to a later deploy", counts_as=change.counts_as
        )
        return
    if change.may_fail:
        run.events.append(changes.event_of(change))
        try:
            try_removal(tx, op, change.kind, change.object_id)
        except FlotaError as error:
            run.events.add(kind=StackEvent.KIND_NOT_REMOVED, text=f"{what}: {error}")
        return

    def warn(text: str) -> None:
        run.events.append(changes.log_entry(f"{what}: " + Finding.of(text).whole, StackEvent.KIND_WARNING))

    before = tx.services.get(change.object_id)
    try:
        service = write(
            tx,
            op,
            change,
            warn,
            [one.name for one in run.deployed] if change.service.task.container.mounts else (),
        )
    except Unproven as error:
        raise FailedPrecondition(f"{what}: {error}, which was not required when the deploy began") from None
    except FlotaError as error:
        raise type(error)(quoting(f"{what}: {error}", diagnostic_of(error))) from None
    if before is not None and (running := interrupted_by(tx, before, service)):
        raise Interrupts(change, running[0])
    changed = service is None or service != before
    run.events.append(changes.event_of(change, changed))
    if service is None and before is not None:
        members.add_removed(tx, run.release, before)
    if service is not None:
        service = limit_supplied_images(tx, change, service, before)
        members.add_written(tx, run.release, before, service)
        move_barrier(tx, service, change.barrier)
        mark = update_mark(service)
        run.deployed.add(id=service.id, name=change.name, created=before is None, changed=changed, update_mark=mark)
        run.pending_services.remove(change.name)


def try_removal(tx: Transaction, op: Operation, kind: str, id: str) -> None:
    """Remove an object. A failure does not abort the transaction, so it must leave no audit record."""
    with op.unrecorded_on_error():
        remove(tx, op, kind, id)
