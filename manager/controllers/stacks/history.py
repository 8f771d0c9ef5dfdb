"""Stores a stack's revisions.

They are also listed as configs, so that `docker stack rm` removes them with the stack.
"""

import asyncio
import copy
from collections.abc import Mapping

from flota.manager.access.permissions import check_stack, is_admin, needs_role
from flota.manager.homes.placement.stack_volumes import is_record_needed
from flota.manager.operations import Operation
from flota.manager.store import Store, Transaction
from flota.specs.messages.diagnostics import Wording, quoting, read_field, write_field
from flota.specs.services.task_templates import template_limits
from flota.specs.stacks.stack_records import RECORD
from flota.stacks.records import KEPT, SUPERSEDED, as_config, next_revision, short_outcome, summary_of
from flota.stacks.translation.names import NAMESPACE
from flota.v1.objects_pb2 import Config
from flota.v1.stack_pb2 import Stack, StackRun, StoredRevision


def revisions(tables: Store | Transaction, name: str) -> list[StoredRevision]:
    """The revisions of a stack, the newest first."""
    return sorted(tables.stack_revisions.by("stack", name), key=lambda each: -each.number)


async def revision_of(store: Store, run: StackRun, now: float) -> StoredRevision | None:
    """Build the revision for the changes that `run` has applied so far. None if the run records no revision.

    If the result has an id, that revision already exists.
    """
    batches = filter(None, map(store.stack_batches.get, run.batch_ids))
    draft = next((change.revision for batch in batches for change in batch.changes if change.revision), None)
    if draft is None:
        return None
    past = revisions(store, run.stack)
    if run.owns_revision and past and past[0].id == run.revision_id:
        # The run's own revision keeps its number when it is rebuilt.
        past = [StoredRevision(number=past[0].number - 1)]
    summary = summary_of(event.counts_as for event in run.events if event.counts_as)
    return await asyncio.to_thread(next_revision, draft, past, summary, now)


def record(tx: Transaction, run: StackRun, revision: StoredRevision, new_id: str) -> None:
    """Store the result of `revision_of` as the revision of `run`. Mutates `run`. A run adds at most one revision."""
    incomplete = bool(run.pending_services)
    if revision.id:
        run.revision_id, run.owns_revision = revision.id, False
    stored = tx.stack_revisions.get(run.revision_id)
    if stored is not None and (revision.id or run.owns_revision):
        updated = copy.deepcopy(stored)
        updated.number, updated.content = revision.number, revision.content
        if revision.HasField("compose"):
            updated.compose.CopyFrom(revision.compose)
        updated.incomplete = stored.incomplete and incomplete
        if updated != stored:
            tx.update(updated)
    elif not revision.id:
        new = copy.deepcopy(revision)
        new.id = run.revision_id = new_id
        new.incomplete, run.owns_revision = incomplete, True
        new.limits_templates = not any(template_limits(one).exempt for one in tx.services.by("stack", run.stack))
        tx.create(new)
        drop_oldest(tx, run.stack)


def set_outcome(tx: Transaction, run: StackRun, outcome: Wording) -> None:
    """Set the outcome of the run's revision, if the run has one."""
    stored = tx.stack_revisions.get(run.revision_id)
    if stored is None:
        return
    later = [each.number for each in tx.stack_revisions.by("stack", run.stack) if each.number > stored.number]
    if later:
        # The services now run a later revision, so their state does not reflect this one.
        outcome = read_field(stored, "outcome") if stored.outcome else f"{SUPERSEDED} revision {min(later)}"
    if stored.outcome != (short := short_outcome(str(outcome))):
        revision = copy.deepcopy(stored)
        write_field(revision, "outcome", quoting(short, outcome))
        tx.update(revision)


def drop_oldest(tx: Transaction, name: str, keep: int = KEPT) -> None:
    """Remove all but the newest `keep` revisions, and an incomplete one that is not the newest.

    The revision of a followed stack's running commit stays: the next commit is compared with it.
    """
    past = revisions(tx, name)
    numbers = [each.number for each in past if not each.incomplete or each is past[0]]
    kept = set(numbers[:keep])
    if keep and (followed := tx.followed_stacks.by_name(name)) is not None:
        kept.add(followed.status.revision)
    for stored in tx.stack_revisions.by("stack", name):
        if stored.number not in kept:
            tx.remove(stored)


def listed_as_configs(store: Store, labels: Mapping[str, str]) -> list[Config]:
    """Return revisions as configs for a listing filtered by `labels`. Empty unless the filter has a stack or record
    label.
    """
    if stack := labels.get(NAMESPACE):
        return [as_config(each) for each in store.stack_revisions.by("stack", stack)]
    return [as_config(each) for each in store.stack_revisions] if NAMESPACE in labels or RECORD in labels else []


def remove_as_config(tx: Transaction, op: Operation, id: str) -> None:
    """Remove the revision that was listed under this id. Raises PermissionDenied."""
    revision = tx.stack_revisions.get(id)
    if revision is None:
        return
    name, caller = revision.stack, op.caller_in(tx)
    op.record("RemoveConfig", as_config(revision).spec.annotations.name)
    check_stack(caller, name)
    if not is_admin(caller) and tx.services.by("stack", name):
        raise needs_role(caller, f"removing a revision of the running stack {name}")
    tx.remove(revision)
    if (stack := tx.stacks.by_name(name)) is not None and is_removed(tx, stack):
        # Docker's client has removed the stack. Only the record of its volumes may stay.
        tx.update(Stack(id=stack.id, meta=stack.meta, name=name, mounts=stack.mounts))
        forget(tx, name)


def is_removed(tables: Store | Transaction, stack: Stack) -> bool:
    """Whether a stack has neither a history nor a run."""
    return not tables.stack_revisions.by("stack", stack.name) and not tables.stack_runs.by("stack", stack.name)


def is_forgotten(tables: Store | Transaction, stack: Stack) -> bool:
    """Whether nothing needs the stack's object any longer."""
    return is_removed(tables, stack) and not is_record_needed(tables, stack)


def forget(tx: Transaction, name: str) -> None:
    """Remove the stack's object, unless something needs it."""
    if (stack := tx.stacks.by_name(name)) is not None and is_forgotten(tx, stack):
        tx.remove(stack)
