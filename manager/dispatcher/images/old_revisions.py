"""The images of old revisions: only `rollback --to` needs them, so a node with a full disk may remove them.

A node records each removal in its object. The record is the source of the event, keeps the replicator from copying the
image back, and lets a rollback recognize an image that no registry has.
"""

import copy
from collections.abc import Collection, Iterable, Iterator

from flota.manager.store import Store, Transaction
from flota.rpc.errors import NotFound
from flota.specs.services.task_images import images_of
from flota.specs.task_states import is_wanted
from flota.stacks.records import CONVERGED, is_failure
from flota.v1.objects_pb2 import Node, Service, ServiceHistory
from flota.v1.specs_pb2 import TaskSpec
from flota.v1.stack_pb2 import StoredRevision


def recent_revisions(store: Store) -> Iterator[StoredRevision]:
    """Yield each stack's newest revision, that of its commit, and those that a plain `stack rollback` may choose."""
    for stack in store.stacks:
        followed = store.followed_stacks.by_name(stack.name)
        of_commit = followed.status.revision if followed is not None else 0
        newest_first = sorted(store.stack_revisions.by("stack", stack.name), key=lambda revision: -revision.number)
        successes = 0
        for revision in newest_first:
            is_candidate = successes < 2 and not is_failure(revision.outcome)
            if is_candidate or revision is newest_first[0] or revision.number == of_commit:
                yield revision
            if is_candidate and (revision.outcome == CONVERGED or not revision.unproven_services):
                successes += 1


def recent_task_specs(store: Store) -> Iterator[TaskSpec]:
    """Yield what services run, what they ran before, and what a deploy is about to give them."""
    for service in store.services:
        yield service.spec.task
        yield service.previous_spec.task
        if (history := store.histories.get(service.id)) is not None:
            yield _last_with_other_images(service, history)
    yield from (task.spec for task in store.tasks if is_wanted(task))
    for batch in store.stack_batches:
        yield from (change.service.task for change in batch.changes if change.HasField("service"))


def _last_with_other_images(service: Service, history: ServiceHistory) -> TaskSpec:
    """Return the version before the present one. After a scaling, `previous_spec` has the present images."""
    present = images_of(service.spec.task)
    earlier = (revision for revision in history.revisions if revision.spec_version.index < service.spec_version.index)
    others = [revision.spec.task for revision in earlier if images_of(revision.spec.task) != present]
    return others[-1] if others else service.spec.task


def record_removal(tx: Transaction, node_id: str, removed: Collection[str], needed: Collection[str]) -> None:
    """Add images to the node's record, and drop those that are not `needed` by any revision. Raises NotFound."""
    if (stored := tx.nodes.get(node_id)) is None:
        raise NotFound.of("node", node_id)
    node = copy.deepcopy(stored)
    record = node.removed_images
    record.images[:] = sorted(image for image in {*record.images, *removed} if image in needed)
    record.latest[:] = sorted(removed)
    record.count += 1
    tx.update(node)


def removed_images(nodes: Iterable[Node]) -> set[str]:
    """Return the images that any of the nodes has removed."""
    return {image for node in nodes for image in node.removed_images.images}
