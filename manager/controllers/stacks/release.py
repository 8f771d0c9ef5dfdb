"""Applies the events of a release's state machine to its run, inside a transaction.

Each function changes the copy of the run that it is given; `save` stores it.
"""

import copy
from collections.abc import Iterator

from flota.manager.access.owners import owner_of
from flota.manager.access.permissions import check_stack
from flota.manager.controllers.stacks import history, lock, members, rollback
from flota.manager.controllers.stacks.verdict import Failure, Observation
from flota.manager.operations import Operation
from flota.manager.operations.services import update_controls
from flota.manager.operations.updates import update_status
from flota.manager.store import ReadTables, Store, Transaction, tasks_of
from flota.rpc.errors import FailedPrecondition
from flota.specs.messages.command_lines import shell_words
from flota.specs.messages.diagnostics import Diagnostic, Wording, as_lines, offer, read_field, write_field
from flota.specs.rollout.updates import update_mark
from flota.specs.services.service_tasks import given_up, is_job
from flota.specs.services.stability import Stuck
from flota.specs.stacks.stack_releases import (
    Event,
    is_active,
    next_state,
    state_name,
    summary,
    ways_out_of_hold,
    with_steps,
)
from flota.specs.task_states import ORCHESTRATED
from flota.stacks.changes import log_entry, not_deployed
from flota.stacks.records import CONVERGED, SUPERSEDED
from flota.v1.objects_pb2 import Service
from flota.v1.releases_pb2 import Gate
from flota.v1.stack_pb2 import (
    ON_FAILURE_HOLD,
    ON_FAILURE_ROLLBACK,
    Release,
    StackBatch,
    StackChange,
    StackEvent,
    StackRun,
)


def newest_run(tables: Store | Transaction, name: str) -> StackRun | None:
    stack = tables.stacks.by_name(name)
    return tables.stack_runs.get(stack.run_id) if stack is not None else None


def newest(tables: Store | Transaction, name: str) -> Release:
    """Return a stack's newest release. It is empty if a 0.2.0 leader finished the run without setting a final state."""
    stack, run = tables.stacks.by_name(name), newest_run(tables, name)
    is_running = run is not None and not run.finished and is_active(run.release)
    return stack.release if stack is not None and (is_running or not is_active(stack.release)) else Release()


def next_change(tables: Store | Transaction, run: StackRun) -> StackChange | None:
    """Return the change that the run is executing or waiting at."""
    batch = tables.stack_batches.get(run.batch_ids[0]) if run.batch_ids else None
    return batch.changes[run.position] if batch is not None else None


def shown_to_client(tables: Store | Transaction, run: StackRun) -> StackRun:
    """Return the run without its owner's identity. A detached deploy is shown as finished once it starts to wait."""
    shown, change = copy.deepcopy(run), next_change(tables, run)
    shown.ClearField("owner")
    shown.ClearField("address")
    if run.detach and run.waiting and change is not None and change.action != StackChange.ACTION_WAIT_FOR_TASKS:
        text = "The release continues in the background: flota stack ls shows its state"
        shown.events[-1].CopyFrom(StackEvent(text=text, counts_as="service changed" if run.pending_services else ""))
        shown.finished, shown.waiting = True, False
        write_field(shown, "failure", "")
    return shown


def save(tx: Transaction, run: StackRun) -> None:
    """Store the run, and copy its release to the stack. This conflicts with the concurrent admission of another run."""
    tx.update(run)
    stack = tx.stacks.by_name(run.stack)
    if stack is not None and stack.run_id == run.id:
        stack = copy.deepcopy(stack)
        stack.release.CopyFrom(run.release)
        tx.update(stack)


def signal(run: StackRun, event: Event) -> bool:
    """Move the release to its next state; False if its state does not allow the event."""
    state = next_state(run.release.state, event)
    if state is not None:
        run.release.state = state
    if state in (Release.STATE_COMPLETED, Release.STATE_DETACHED):
        for member in run.release.members:
            member.left = ""
    return state is not None


def observe(tx: Transaction, run: StackRun, seen: Observation) -> None:
    """Apply an observation from a wait to the release's state."""
    was_held = run.release.state == Release.STATE_HELD
    if not signal(run, seen.event):
        return
    if was_held:
        _end_hold(tx, run)
    if seen.event is Event.HOLD:
        write_field(run.release, "reason", seen.reason)
        _hold(tx, run, ends_wait=seen.ends_wait, way_on=seen.way_on)
        if seen.service_id:
            # A crash loop ends the client's wait, but not the release.
            write_field(run, "failure", seen.reason)
            run.failed_task_id = seen.task_id
            _advise(
                run, f"The deploy continues while the restart policy allows: flota stack ps {shell_words(run.stack)}"
            )


def _advise(run: StackRun, *lines: Wording) -> None:
    run.advice[:] = map(str, lines)
    del run.remedies[:]
    run.remedies.extend(Diagnostic.of(line).record_beside_text() or Diagnostic().to_message() for line in lines)


def _hold(tx: Transaction, run: StackRun, *, ends_wait: bool, way_on: Wording = "") -> None:
    """Put the release on hold and free the deploy lock. With `ends_wait`, the client prints the ways out and exits."""
    run.exclusive = False
    run.release.refuses_promotion = not _can_promote(tx, run)
    run.release.has_failed_job = _has_failed_job(tx, run)
    reason = read_field(run.release, "reason")
    if ends_wait:
        can_go_back = rollback.is_possible(tx, run)
        ways = ways_out_of_hold(run.stack, run.release, is_followed=run.unattended, can_go_back=can_go_back)
        usual_way_on, way_back = as_lines(ways)
        write_field(run, "failure", reason)
        _advise(run, "The release is held. " + (way_on or usual_way_on), way_back)
    history.set_outcome(tx, run, reason if run.release.has_failed else "held: " + reason)


def _has_failed_job(tables: ReadTables, run: StackRun) -> bool:
    """Whether the service that has failed the release is a job without attempts left, as opposed to a slow one."""
    job = tables.services.get(run.release.failed_service_id)
    return job is not None and is_job(job) and bool(given_up(job, tasks_of(tables, job.id, ORCHESTRATED)))


def _end_hold(tx: Transaction, run: StackRun) -> None:
    write_field(run, "failure", "")
    write_field(run.release, "reason", "")
    run.failed_task_id = run.release.failed_service_id = ""
    run.release.has_failed = run.release.awaits_promotion = run.release.refuses_promotion = False
    run.release.has_failed_job = False
    _advise(run)
    history.set_outcome(tx, run, "")
    if run.pending_services:
        run.exclusive = True


def complete(tx: Transaction, run: StackRun) -> None:
    """Mark the release as converged, after all service changes are applied and the services are stable."""
    observe(tx, run, Observation(Event.CONVERGE))
    history.set_outcome(tx, run, CONVERGED)


def fail(tx: Transaction, run: StackRun, reason: Wording, error: Exception, batch_id: str) -> None:
    """Handle a failure: hold the release, begin its rollback in the new batch `batch_id`, or end the run."""
    release = run.release
    if release.state == Release.STATE_ROLLING_BACK:
        if not release.rollback_failure:
            write_field(release, "rollback_failure", reason)
        for member in rollback.undecided(release):
            member.left = "the rollback has failed"
        end_rollback(tx, run)
        return
    if isinstance(error, Stuck):
        run.failed_task_id = error.task_id
        _advise(run, *error.advice)
    if not is_active(release):
        change = next_change(tx, run)
        if run.exclusive or (change is not None and change.action == StackChange.ACTION_WAIT_FOR_CONVERGENCE):
            history.set_outcome(tx, run, reason)
        lock.finish(tx, run, reason)
        return
    write_field(release, "reason", reason)
    failure = error if isinstance(error, Failure) else None
    if failure is not None and (service := tx.services.get(failure.service_id)) is not None:
        release.failed_service_id, release.failed_update_mark = service.id, update_mark(service)
    follows_service = release.on_failure != ON_FAILURE_HOLD and failure is not None and failure.is_reverted
    if not rollback.is_possible(tx, run):
        _end(tx, run, Event.FAIL)
    elif release.on_failure == ON_FAILURE_ROLLBACK or follows_service:
        _begin_rollback(tx, run, batch_id)
    elif failure is not None and not failure.is_final:
        signal(run, Event.HOLD)
        release.has_failed = True
        _hold(tx, run, ends_wait=True)
    else:
        for member in release.members:
            service = tx.services.get(member.id)
            if service is not None and not members.is_reverted(member, service):
                member.left = "the release has stopped without a rollback"
        _end(tx, run, Event.FAIL)


def _begin_rollback(tx: Transaction, run: StackRun, batch_id: str) -> None:
    """Replace the run's remaining changes with a rollback."""
    signal(run, Event.ROLL_BACK)
    run.exclusive = False
    lock.drop_changes(tx, run)
    tx.create(StackBatch(id=batch_id, run_id=run.id, changes=[StackChange(action=StackChange.ACTION_ROLL_BACK)]))
    run.batch_ids.append(batch_id)
    write_field(run, "failure", "")
    run.release.has_failed = run.release.awaits_promotion = False
    _advise(run)
    reason = read_field(run.release, "reason")
    run.events.append(log_entry(f"Rolling back stack {run.stack}: " + reason))
    history.set_outcome(tx, run, reason)


def end_rollback(tx: Transaction, run: StackRun) -> None:
    """Finish a rollback, as failed if `rollback_failure` is set."""
    _end(tx, run, Event.FAIL if run.release.rollback_failure else Event.CONVERGE)


def _end(tx: Transaction, run: StackRun, event: Event) -> None:
    signal(run, event)
    run.release.failed_detached = run.detach
    outcome = with_steps(run.release, summary(run.release))
    history.set_outcome(tx, run, outcome)
    lock.finish(tx, run, outcome)


def supersede(tx: Transaction, previous: StackRun, by: StackRun) -> None:
    """Supersede the unfinished run `previous` with the new run `by`."""
    state = previous.release.state
    is_superseded = signal(previous, Event.NEW_COMMIT if by.unattended else Event.NEW_DEPLOY)
    is_judging = state not in (Release.STATE_HELD, Release.STATE_ROLLING_BACK) and not by.unattended
    if not previous.exclusive and (is_judging or not is_superseded):
        # The previous run has applied all its changes. It continues only to report convergence to its client.
        return
    failure = f"{by.started_by} took over stack {by.stack} while this run was waiting"
    if by.unattended:
        failure = f"{SUPERSEDED} a newer commit"
    if previous.pending_services:
        failure += f"; {not_deployed(previous.pending_services)}"
    if not previous.release.has_failed and state != Release.STATE_ROLLING_BACK:
        history.set_outcome(tx, previous, failure)
    lock.finish(tx, previous, failure)


def promote(tx: Transaction, op: Operation, name: str) -> StackRun:
    """Accept the canaries of a stack's release, and resume its paused updates. Raises FailedPrecondition."""
    run = _decided_run(tx, op, "PromoteStack", name, Event.PROMOTE)
    if not _can_promote(tx, run):
        refusal = f"the release of stack {name} cannot be promoted: " + read_field(run.release, "reason")
        if not rollback.is_possible(tx, run):
            raise FailedPrecondition(refusal + "; remove the cause, or correct the stack's file")
        raise FailedPrecondition(
            refusal + "; remove the cause, or " + offer(f"flota stack abort {shell_words(name)}", "run: {}")
        )
    for service in _awaiting_promotion(tx, run):
        if service.gate.stage == Gate.STAGE_CANARY:
            update_controls.promote_update(tx, op, service.id, one_step=False)
        else:
            update_controls.resume_update(tx, op, service.id)
    observe(tx, run, Observation(Event.PROMOTE))
    save(tx, run)
    return run


def is_advice_outdated(tables: ReadTables, run: StackRun) -> bool:
    """Whether promotion has become possible or impossible since the release was held."""
    return run.release.state == Release.STATE_HELD and run.release.refuses_promotion == _can_promote(tables, run)


def _can_promote(tx: ReadTables, run: StackRun) -> bool:
    return run.release.has_failed or run.release.awaits_promotion or any(_awaiting_promotion(tx, run))


def _awaiting_promotion(tx: ReadTables, run: StackRun) -> Iterator[Service]:
    """Yield the release's services that are at their canary, or whose update is paused."""
    for member in run.release.members:
        service = tx.services.get(member.id)
        if service is None or service.spec.stopped or member.name in run.pending_services:
            continue
        if service.gate.stage == Gate.STAGE_CANARY or update_status.is_paused(service):
            yield service


def abort(tx: Transaction, op: Operation, name: str) -> StackRun:
    """Roll a stack's unfinished release back, with the caller's rights. Raises FailedPrecondition."""
    run = _decided_run(tx, op, "AbortStack", name, Event.ROLL_BACK)
    caller = op.caller_in(tx)
    run.owner.CopyFrom(owner_of(caller))
    run.address, run.failed_task_id = caller.address, ""
    run.release.is_aborted = True
    reason = "; ".join(filter(None, [f"aborted by {caller.user or 'root'}", run.release.reason]))
    write_field(run.release, "reason", with_steps(run.release, reason))
    if rollback.is_possible(tx, run):
        _begin_rollback(tx, run, op.new_id())
    else:
        _end(tx, run, Event.FAIL)
    save(tx, run)
    return run


def _decided_run(tx: Transaction, op: Operation, call: str, name: str, event: Event) -> StackRun:
    op.record(call, name)
    check_stack(op.caller_in(tx), name)
    run = newest_run(tx, name)
    if run is None or not is_active(newest(tx, name)):
        raise FailedPrecondition(
            f"stack {name} has no unfinished release; to go back: " + offer(f"flota stack rollback {shell_words(name)}")
        )
    if next_state(run.release.state, event) is None:
        state = state_name(run.release.state)
        raise FailedPrecondition(f"the release of stack {name} is not held or at a canary: its state is {state}")
    run = copy.deepcopy(run)
    run.detach = False
    return run
