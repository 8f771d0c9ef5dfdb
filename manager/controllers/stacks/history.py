"""A stack's revisions in the store, and how they meet clients that know revisions only as configs.

Those clients write configs, which are adopted. They find stored revisions among the stack's configs, and remove them
that way together with the stack, as `docker stack rm` does too.
"""

from collections.abc import Mapping

from flota.manager.access.permissions import check_stack, is_admin, needs_role
from flota.manager.operations import Operation
from flota.manager.store import Store, Transaction
from flota.stacks.records import KEPT, as_config, from_config
from flota.stacks.translation.names import NAMESPACE
from flota.v1.objects_pb2 import Config
from flota.v1.stack_pb2 import Stack, StoredRevision
from flota.v1.stack_records import RECORD


def revisions(tables: Store | Transaction, name: str) -> list[StoredRevision]:
    """The revisions of a stack, the newest first, including those in configs that are not adopted yet."""
    found = {each.number: each for each in map(from_config, _record_configs(tables, name)) if each is not None}
    found |= {each.number: each for each in tables.stack_revisions.by("stack", name)}
    return sorted(found.values(), key=lambda each: -each.number)


def _record_configs(tables: Store | Transaction, name: str) -> list[Config]:
    return [each for each in tables.configs if (found := from_config(each)) is not None and found.stack == name]


def adopt(tx: Transaction, config_id: str, stack_id: str) -> None:
    """Move a revision from its config into the store; it keeps its id. `stack_id` is used if the stack is new."""
    config = tx.configs.get(config_id)
    revision = from_config(config) if config is not None else None
    if config is None or revision is None:
        return
    tx.remove(config)
    if tx.stacks.by_name(revision.stack) is None:
        tx.create(Stack(id=stack_id, name=revision.stack))
    if all(each.number != revision.number for each in tx.stack_revisions.by("stack", revision.stack)):
        revision.ClearField("meta")
        tx.create(revision)


def drop_oldest(tx: Transaction, name: str, keep: int = KEPT) -> None:
    """Remove all but the newest `keep` revisions."""
    kept = {each.number for each in revisions(tx, name)[:keep]}
    for stored in tx.stack_revisions.by("stack", name):
        if stored.number not in kept:
            tx.remove(stored)
    for config in _record_configs(tx, name):
        if (found := from_config(config)) is not None and found.number not in kept:
            tx.remove(config)


def listed_as_configs(store: Store, labels: Mapping[str, str]) -> list[Config]:
    """The revisions for a list of configs that is filtered by `labels`; none unless it asks for stacks or records."""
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
    if not is_admin(caller) and any(each.spec.annotations.labels.get(NAMESPACE) == name for each in tx.services):
        raise needs_role(caller, f"removing a revision of the running stack {name}")
    tx.remove(revision)
    stack = tx.stacks.by_name(name)
    if stack is not None and not tx.stack_revisions.by("stack", name) and not tx.stack_runs.by("stack", name):
        tx.remove(stack)
