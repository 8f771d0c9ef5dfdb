"""What is wrong in the swarm now, by topic. Checks only read the store, and remember nothing.

To add a topic: write a check that yields a `Condition` for as long as something is wrong, and name it in CHECKS and in
flota.specs.notifications.TOPICS. Reporting once, the end, rate limits and changes of leader are handled by decide.py.
"""

import asyncio
import time
from collections.abc import AsyncIterator, Callable, Collection, Iterable
from dataclasses import dataclass
from typing import TypeVar

from flota.manager.availability import availability
from flota.manager.clock import seconds
from flota.manager.controllers.acme.expiry import listed
from flota.manager.operations.statuses import status_of
from flota.manager.orchestrator.tasks import serves
from flota.manager.orchestrator.update.update_status import is_under_way
from flota.manager.store import Store
from flota.manager.store.schema import ANY_COPIED
from flota.rpc.auth.site_certificates import Summary, warning_time
from flota.specs.git_sync import short
from flota.specs.ownership import STACK
from flota.specs.schedules import FAILURES, last_result, run_name, state_word
from flota.specs.services.convergence import reason
from flota.specs.services.service_tasks import at_rest, given_up, has_done_its_work, is_idle, is_job, is_scheduled
from flota.specs.services.task_images import only_copy_warnings
from flota.specs.volumes import backup_status
from flota.v1.objects_pb2 import Node, Service
from flota.v1.releases_pb2 import Gate
from flota.v1.schedules_pb2 import JobRun
from flota.v1.types_pb2 import NodeAvailability, NodePressure, NodeState, UpdateStatus

T = TypeVar("T")
# Seconds that a node is DOWN, and a service short of replicas, before anybody is told: most of both pass by themselves.
NODE_AFTER, REPLICAS_AFTER = 10.0, 60.0
# Seconds for which a repository or a registry must fail before anybody is told.
FOLLOWING_AFTER = 900.0
# Seconds after which a run that makes others be skipped counts as hanging.
HANGS_AFTER = 3600.0
_USER_CERTIFICATE_WARNING = 14 * 86400
_ROLLED_BACK = (
    UpdateStatus.STATE_ROLLBACK_STARTED, UpdateStatus.STATE_ROLLBACK_PAUSED, UpdateStatus.STATE_ROLLBACK_COMPLETED,
)  # fmt: skip


@dataclass(frozen=True)
class Condition:
    # The same for as long as it holds, and unique within its topic: an object's id, say.
    subject: str
    # One line that names the subject. It is repeated after "Resolved:".
    text: str = ""
    # Seconds for which it must hold before it is reported.
    after: float = 0.0
    # If this changes, the subject has failed anew and is reported again.
    episode: str = ""
    # It cannot be judged now: what has been reported is not over, and nothing new is reported.
    unknown: bool = False


Check = Callable[[Store, float], AsyncIterator[Condition]]


async def each(things: Iterable[T]) -> AsyncIterator[T]:
    """Go through a table without holding up the event loop, which carries heartbeats."""
    for number, thing in enumerate(things, 1):
        yield thing
        if number % 20 == 0:
            await asyncio.sleep(0)


async def lost_nodes(store: Store, now: float) -> AsyncIterator[Condition]:
    """A node that left the swarm, or was drained while it still answered, is not lost."""
    async for node in each(store.nodes):
        status = node.status
        is_planned = status.drained_before and availability(node) == NodeAvailability.NODE_AVAILABILITY_DRAIN
        if status.state == NodeState.NODE_STATE_DOWN and status.HasField("silent_since") and not is_planned:
            text = f"node {_name(node)} is lost: silent since {_time(seconds(status.silent_since))}"
            yield Condition(node.id, text, NODE_AFTER)
        elif status.state != NodeState.NODE_STATE_READY:
            yield Condition(node.id, unknown=True)


async def short_services(store: Store, now: float) -> AsyncIterator[Condition]:
    async for service in each(store.services):
        if is_job(service) or is_idle(service):
            continue
        tasks = store.tasks.by("service", service.id)
        status = status_of(service, tasks, store.nodes.get)
        wanted = status.desired_tasks + (status.given_up_tasks if service.spec.HasField("global") else 0)
        if status.running_tasks < wanted and not service.spec.HasField("global"):
            wanted -= sum(has_done_its_work(service, task) for task in at_rest(service, tasks).values())
        if status.running_tasks < wanted:
            affected = (task for task in tasks if task.status.error and not serves(task))
            last = max(affected, key=lambda task: task.meta.version.index, default=None)
            why = f"waits for {service.waits_for}" if service.waits_for else reason(last) if last is not None else ""
            text = f"service {service.spec.annotations.name} has {status.running_tasks} of {wanted} replicas"
            # An update takes replicas away by design, and ends with a verdict of its own. A canary takes none.
            is_updating = is_under_way(service) and service.gate.stage != Gate.STAGE_CANARY
            yield Condition(service.id, text + (f": {why}" if why else ""), REPLICAS_AFTER, unknown=is_updating)
        if len(tasks) > 50:
            await asyncio.sleep(0)


async def failed_deploys(store: Store, now: float) -> AsyncIterator[Condition]:
    """Until a later update completes. A rollback or pause by hand is no failure."""
    async for service in each(store.services):
        status, name = service.update_status, service.spec.annotations.name
        if status.failure and _is_of_commit(store, service):
            yield Condition(service.id, unknown=True)
        elif status.failure and status.state in (*_ROLLED_BACK, UpdateStatus.STATE_PAUSED):
            what = "was rolled back" if status.state in _ROLLED_BACK else "has failed and is paused"
            if status.state == UpdateStatus.STATE_ROLLBACK_PAUSED:
                what = "has failed, and its rollback is paused"
            episode = f"{status.failed_task_id or status.failure[:100]} {what}"
            yield Condition(service.id, f"the update of service {name} {what}: {status.failure}", episode=episode)
        elif is_under_way(service):
            yield Condition(service.id, unknown=True)
        if service.spec.HasField("follow_image") and service.followed_image.error:
            text = f"service {name} cannot follow its image: {service.followed_image.error}"
            yield Condition(f"{service.id} image", text, FOLLOWING_AFTER)
    async for stack in each(store.followed_stacks):
        followed = stack.status
        if followed.failed_commit:
            text = f"commit {short(followed.failed_commit)} of stack {stack.name} failed: {followed.failure}"
            yield Condition(stack.id, text, episode=followed.failed_commit)
        elif followed.run.id or followed.outdated:
            yield Condition(stack.id, unknown=True)
        if followed.error:
            text = f"stack {stack.name} cannot follow its repository: {followed.error}"
            yield Condition(f"{stack.id} look", text, FOLLOWING_AFTER)


def _is_of_commit(store: Store, service: Service) -> bool:
    """Whether its update belongs to a deploy from git, whose failure is reported once, as the commit's."""
    stack = store.followed_stacks.by_name(service.spec.annotations.labels.get(STACK, ""))
    if stack is None:
        return False
    return bool(stack.status.run.id) or 0 < seconds(service.update_status.started_at) <= seconds(stack.status.failed_at)


async def failed_runs(store: Store, now: float) -> AsyncIterator[Condition]:
    """Until a later run succeeds: a job that fails every minute is reported once."""
    async for service in each(store.services):
        if not is_job(service) or service.spec.stopped:
            continue
        if is_scheduled(service):
            text = _run_problem(service, now)
        else:
            failed = given_up(service, store.tasks.by("service", service.id))
            text = f"job {service.spec.annotations.name} failed: {reason(failed[0])}" if failed else ""
        if text:
            yield Condition(service.id, text)
        elif (
            is_scheduled(service) and (last_result(service.schedule_status) or JobRun()).state != JobRun.STATE_SUCCEEDED
        ):
            yield Condition(service.id, unknown=True)


def _run_problem(service: Service, now: float) -> str:
    status, name = service.schedule_status, service.spec.annotations.name
    last = last_result(status)
    if last is not None and last.state == JobRun.STATE_MISSED and status.HasField("active"):
        # The run that makes up for it is going.
        return ""
    if last is not None and last.state in FAILURES:
        return f"run {run_name(last)} of job {name} {state_word(last)}: {last.message}"
    skips = bool(status.history) and status.history[-1].state == JobRun.STATE_SKIPPED
    if skips and status.HasField("active") and now - seconds(status.active.started_at) >= HANGS_AFTER:
        return f"run {run_name(status.active)} of job {name} does not end, and later runs are skipped"
    results = [run.state for run in status.history if run.HasField("started_at")][-3:]
    if results == [JobRun.STATE_CANCELLED] * 3:
        return f"the last three runs of job {name} were cancelled before their end"
    return ""


async def failed_backups(store: Store, now: float) -> AsyncIterator[Condition]:
    """Failed or overdue, of volumes and of the swarm, until one succeeds."""
    async for status in each(store.backup_statuses):
        if text := backup_status.problem(status):
            yield Condition(status.id, text)


async def ending_certificates(store: Store, now: float) -> AsyncIterator[Condition]:
    """Those that routes depend on, from when `doctor` warns of them; and those of users, whose schedules need them."""
    for one in await listed(store, now):
        if one.needed_for and now >= warning_time(Summary((), one.begin, one.end)):
            more = f" and {len(one.needed_for) - 1} more" if one.needed_for[1:] else ""
            text = f"the certificate {one.secret} for {one.needed_for[0]}{more} ends {_time(one.end)}"
            yield Condition(one.secret, text, after=REPLICAS_AFTER if now < one.end else 0.0)
    for cluster in store.clusters:
        async for user in each(cluster.users.values()):
            end = seconds(user.expires_at)
            begin = max(seconds(user.created_at), seconds(user.renewed_at))
            if end and now >= end - min(_USER_CERTIFICATE_WARNING, (end - begin) / 4):
                yield Condition(f"user {user.name}", f"the certificate of user {user.name} ends {_time(end)}")


async def full_disks(store: Store, now: float) -> AsyncIterator[Condition]:
    async for node in each(store.nodes):
        if NodePressure.NODE_PRESSURE_DISK in node.description.pressures:
            yield Condition(node.id, f"the disk of node {_name(node)} is nearly full: it gets no new tasks")


async def copies_behind(store: Store, now: float) -> AsyncIterator[Condition]:
    async for home in each(store.volume_homes.by("copied", ANY_COPIED)):
        if home.copy_trouble:
            yield Condition(home.id, f"the copies of volume {home.name} are behind: {home.copy_trouble}")
    async for service in each(store.services):
        if service.only_copies:
            yield Condition(service.id, only_copy_warnings(service)[0])


CHECKS: dict[str, Check] = {
    "node": lost_nodes,
    "replicas": short_services,
    "deploy": failed_deploys,
    "run": failed_runs,
    "backup": failed_backups,
    "certificate": ending_certificates,
    "disk": full_disks,
    "copies": copies_behind,
}


async def poll(store: Store, now: float, topics: Collection[str], with_muted: bool = False) -> dict[str, Condition]:
    """The conditions of these topics, by TOPIC/SUBJECT. `with_muted`: also of services with `--notify off`."""
    found: dict[str, Condition] = {}
    for topic, check in CHECKS.items():
        if topic in topics:
            found |= {f"{topic}/{condition.subject}": condition async for condition in check(store, now)}
    return {key: one for key, one in found.items() if with_muted or not _is_muted(store, one.subject)}


def _is_muted(store: Store, subject: str) -> bool:
    """The subject of a service's condition begins with the id of the service, or is that of its backup's status."""
    backup = store.backup_statuses.get(subject)
    service = store.services.by_name(backup.service) if backup else store.services.get(subject.partition(" ")[0])
    return service is not None and service.spec.muted


def _name(node: Node) -> str:
    return node.description.hostname or node.id


def _time(at: float) -> str:
    return time.strftime("%Y-%m-%d %H:%M:%S UTC", time.gmtime(at))
