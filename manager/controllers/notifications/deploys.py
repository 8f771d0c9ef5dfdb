"""Announces successful deploys to the notifiers that have the topic `deployed`. Pure.

A notifier stores which recent deploys it has announced, so a new leader neither repeats nor misses one.
"""

from collections.abc import Iterable, Iterator
from typing import NamedTuple

from flota.manager.clocks.clock import seconds, timestamp
from flota.manager.store import Store
from flota.specs.access.ownership import STACK
from flota.specs.messages.notifications import DEPLOYED
from flota.specs.rollout import updates
from flota.stacks.records import CONVERGED, unpack
from flota.v1.notifications_pb2 import Notice, Notifier
from flota.v1.objects_pb2 import Service
from flota.v1.stack_pb2 import StackRevision

# Seconds between two searches of the store for deploys.
POLL_INTERVAL = 5.0
# Seconds after which a deploy is too old to be announced. The store keeps a stack's finished run at least that long.
MAX_AGE = 300.0
# Limits the size of a notifier in the store.
MAX_ANNOUNCED = 500


class Deploy(NamedTuple):
    finished_at: float
    id: str
    text: str


def successful_deploys(store: Store, now: float) -> list[Deploy]:
    """The stacks that converged and the service updates that completed within MAX_AGE, oldest first."""
    return sorted([*_of_stacks(store, now - MAX_AGE), *_of_services(store, now - MAX_AGE)])


def _of_stacks(store: Store, since: float) -> Iterator[Deploy]:
    for run in store.stack_runs:
        revision, finished_at = store.stack_revisions.get(run.revision_id), seconds(run.meta.updated_at)
        if not run.finished or run.failure or finished_at <= since or revision is None or revision.outcome != CONVERGED:
            continue
        if any(service.created or service.changed for service in run.deployed):
            source = (unpack(revision.content) or StackRevision()).source
            details = f"revision {revision.number} ({source}), by {run.started_by}"
            text = f"stack {run.stack} is deployed: {details}"
            if old := ", ".join(run.left_rolled_back):
                text = f"stack {run.stack} was deployed in part: {details}; still rolled back: {old}"
            yield Deploy(finished_at, run.id, text)


def _of_services(store: Store, since: float) -> Iterator[Deploy]:
    for service in store.services:
        if not updates.is_completed(service) or service.spec.muted:
            continue
        finished_at = seconds(service.update_status.completed_at)
        if finished_at > since and not _is_awaited_by_stack(store, service, finished_at):
            text = f"service {service.spec.annotations.name} is updated: {service.spec.task.container.image}"
            yield Deploy(finished_at, f"{service.id} {service.spec_version.index}", text)


def _is_awaited_by_stack(store: Store, service: Service, finished_at: float) -> bool:
    """Whether a stack's deploy waited for this update. The result of that deploy is announced instead."""
    return any(
        seconds(run.meta.created_at) <= finished_at
        and (not run.finished or finished_at <= seconds(run.meta.updated_at))
        and any(deployed.id == service.id for deployed in run.deployed)
        for run in store.stack_runs.by("stack", service.spec.annotations.labels.get(STACK, ""))
    )


def announce(notifier: Notifier, deploys: Iterable[Deploy], now: float) -> list[Notice]:
    """Record the deploys that are new to `notifier`, which is changed in place, and return a notice for each."""
    if DEPLOYED not in notifier.topics:
        return []
    # Entries outlast MAX_AGE, because the next leader's clock may be behind.
    for expired in [id for id, at in notifier.announced.items() if seconds(at) < now - 2 * MAX_AGE]:
        del notifier.announced[expired]
    notices = []
    for deploy in deploys:
        is_new = deploy.id not in notifier.announced and deploy.finished_at >= seconds(notifier.meta.created_at)
        if is_new and len(notifier.announced) < MAX_ANNOUNCED:
            notifier.announced[deploy.id].CopyFrom(timestamp(deploy.finished_at))
            notices.append(Notice(text=deploy.text, announcement=True))
    return notices
