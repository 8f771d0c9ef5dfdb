"""The leader's part of restore tests: chooses the data, the task and the node, and stores the outcome.

The node does the rest (worker/restore_tests). A test is cancelled with its RPC, so a new leader has no cleanup to do.
"""

import copy
from collections.abc import Awaitable, Callable, Iterable, Sequence
from contextlib import AsyncExitStack, ExitStack, aclosing
from dataclasses import replace
from functools import partial

from flota.manager.eligibility.demand import Demand
from flota.manager.eligibility.filters import first_refusal
from flota.manager.homes.placement.homes import mounting
from flota.manager.nodecalls.calls import only
from flota.manager.operations.swarm.backup_targets import find_target, repository_of
from flota.manager.scheduler.node_snapshot import snapshot_of
from flota.manager.store import ReadTables, Transaction
from flota.manager.volumes.backups import ownership, statuses, verification
from flota.manager.volumes.backups.finder import Finder, services_of
from flota.manager.volumes.backups.jobs import BackupJobs
from flota.manager.volumes.backups.series import Series, planned
from flota.manager.volumes.copies import plan
from flota.rpc.errors import FailedPrecondition, FlotaError, NotFound, Unavailable
from flota.specs.defaults import MONITOR_SECONDS
from flota.specs.nodes.node_names import node_name
from flota.specs.services.replicas import replicas_of
from flota.specs.services.task_images import for_node
from flota.specs.services.task_templates import example_task, expand
from flota.specs.volumes.backup_rules import mount_of
from flota.specs.volumes.claims import claims_of
from flota.specs.volumes.image_volumes import mount_implicit
from flota.v1.backups_pb2 import (
    BackupSnapshot,
    BackupStatus,
    RestoreTestResult,
    RunTestMessage,
    RunTestRequest,
    VerifyResponse,
)
from flota.v1.objects_pb2 import Node, RestoreTest, Service, Task

_RUN_TEST = "/flota.v1.NodeRestoreTests/RunTest"
# The maximum time in seconds to monitor a healthy service, even if its updates are monitored for longer.
_MAX_MONITOR = 60.0
_MAX_ATTEMPTS = 5
_MAX_ERROR = 1000


class RestoreTestFailed(FailedPrecondition):
    """A test has failed or could not run, and the failure has been recorded."""


class _NoNode(Exception):
    """No node could run the test. The message lists the reasons."""


async def _no_credentials(image: str) -> str:
    return ""


class RestoreTests:
    """Runs restore tests.

    Methods raise RestoreTestFailed, FlotaError. `credentials` returns an image's registry login.
    """

    def __init__(self, jobs: BackupJobs, credentials: Callable[[str], Awaitable[str]] = _no_credentials) -> None:
        self._jobs, self._store, self._credentials = jobs, jobs.store, credentials

    async def of_backup(
        self, series: Series, node_id: str = "", command: str = "", scheduled: bool = False
    ) -> VerifyResponse:
        """Test the series' newest backup together with the rest of its set, on the given node or on any node."""
        with ExitStack() as protection:
            return await self._of_backup(series, node_id, command, scheduled, protection)

    async def _of_backup(
        self, series: Series, node_id: str, command: str, scheduled: bool, protection: ExitStack
    ) -> VerifyResponse:
        service = series.service or next(iter(services_of(series.volume, self._store)), None)
        if service is None:
            raise FailedPrecondition(f"no service mounts volume {series.volume}, so there is no image to test it with")
        series = replace(series, service=service)
        task, target = _task_with([series.volume], service, series.node_id, self._store), series.plan.to
        status = self._store.backup_statuses.get(series.id) or BackupStatus()
        found: dict[str, BackupSnapshot] = {}
        commands: list[str] = []

        async def attempt(node: Node) -> RunTestMessage:
            nonlocal found
            where = find_target(self._store, target)
            async with AsyncExitStack() as repositories:
                newest = Finder(self._jobs).holding(node, where, series.volume, "", True, status.last.origin)
                backups = await repositories.enter_async_context(newest)
                ownership.check_readers(backups, [service], self._store, ownership.FOR_TEST)
                found = backups
                request = await self._request(service, task, found, command)
                commands[:] = request.commands
                for name, one in found.items():
                    self._jobs.under_test.append(one.id)
                    protection.callback(self._jobs.under_test.remove, one.id)
                    request.backups.add(repository=repository_of(self._store, where, name), snapshot=one, name=name)
                return await self._run(node, request, repositories.aclose)

        # A directory target may differ on every node, so prefer the backup's node. Otherwise avoid the live service's
        # node.
        is_directory = find_target(self._store, target).url.startswith("/")
        preferred = {status.node_id or series.node_id} if is_directory else {node.id for node in self._store.nodes}
        preferred -= set() if is_directory else {series.node_id}
        nodes = sorted(self._nodes(node_id), key=lambda node: node.id not in preferred)
        try:
            last = await self._on_any(nodes, task, attempt)
        except _NoNode as error:
            if not scheduled and (node_id or not status.HasField("last")):
                # An unsuitable --node, or a volume that was never backed up, says nothing about the backups.
                raise FailedPrecondition(f"the restore test could not run: {error}") from None
            last = RunTestMessage(outcome=RestoreTest(error=f"no node could run it: {error}"), data_unread=True)
        last.outcome.error = last.outcome.error[:_MAX_ERROR]
        others = (one for one in planned(self._store).values() if one.volume in found and one.volume != series.volume)
        for one in (series, *(one for one in others if (one.plan.to, one.node_id) == (target, series.node_id))):
            tested = ("", [], False) if last.data_unread else (found[one.volume].id, commands, bool(command))
            await self._jobs.note(
                one, partial(_note_outcome, last, verification.result_of(*tested, last.outcome.error))
            )
        _raise_failure(last.outcome, f"volume {series.volume} from {target}")
        if failure := verification.open_failure(self._store.backup_statuses.get(series.id) or BackupStatus()):
            which = "an earlier test with --command" if failure.custom else "the plan's test"
            last.outcome.warning = f"the backups still count as failed, because {which} has failed: {failure.error}"
        name = service.spec.annotations.name
        return VerifyResponse(test=last.outcome, service=name, volumes=found, snapshot=found[series.volume])

    async def of_copy(self, group: plan.Group, node_id: str, command: str) -> VerifyResponse:
        """Test the group's copies on the given node, or the newest ones."""
        names = [home.name for home in group.homes]
        copies = [one for one in plan.common_copies(group.homes) if node_id in ("", one.node_id)]
        nodes = list(filter(None, (self._store.nodes.get(one.node_id) for one in copies)))
        if not nodes:
            raise FailedPrecondition(f"volume {names[0]} has no whole copy{' on that node' if node_id else ''}")
        task = _task_with(names, group.service, group.node_id, self._store)
        request = await self._request(group.service, task, names, command)
        request.copies.extend(names)
        try:
            outcome = (await self._on_any(nodes, task, lambda node: self._run(node, request))).outcome
        except _NoNode as error:
            raise FailedPrecondition(f"the restore test could not run: {error}") from None
        outcome.error = outcome.error[:_MAX_ERROR]

        def write(tx: Transaction) -> None:
            for home in filter(None, (tx.volume_homes.get(one.id) for one in group.homes)):
                changed = copy.deepcopy(home)
                statuses.note_test(changed.copy_test, outcome, self._jobs.clock.now())
                tx.update(changed)

        await self._store.update(write)
        _raise_failure(outcome, f"the copy of volume {names[0]}")
        return VerifyResponse(test=outcome, service=group.service.spec.annotations.name, volumes=names)

    def _nodes(self, node_id: str) -> list[Node]:
        """The given node, or else all nodes, ordered by ascending number of tasks."""
        nodes = [node for node in self._store.nodes if node_id in ("", node.id)]
        if not nodes:
            raise NotFound.of("node", node_id)
        return sorted(nodes, key=lambda node: (len(self._store.tasks.by("node", node.id)), node.id))

    async def _on_any(
        self, nodes: Iterable[Node], task: Task, attempt: Callable[[Node], Awaitable[RunTestMessage]]
    ) -> RunTestMessage:
        """Try the nodes in order until one runs the test. Secrets are sent only to nodes that may run the service."""
        snapshot = await snapshot_of(self._store)
        whole = snapshot.demand_of(task)
        demand = Demand(
            constraints=whole.constraints, platforms=whole.platforms, memory=whole.memory, is_global=whole.is_global
        )
        failures: list[str] = []
        refusals: list[str] = []
        for node in nodes:
            if (info := snapshot.nodes.nodes.get(node.id)) is None or len(failures) == _MAX_ATTEMPTS:
                continue
            name = node_name(node)
            if (refusal := first_refusal(demand, info, snapshot.nodes)) is not None:
                reason = refusal.reason(demand, info, snapshot.nodes)
                refusals.append(f"{name}: {'it does not fulfil ' if refusal.name == 'constraints' else ''}{reason}")
            else:
                try:
                    last = await attempt(node)
                except FlotaError as error:
                    failures.append(f"{name}: {str(error).removeprefix(f'on {name}: ')}")
                else:
                    last.outcome.node = name
                    last.outcome.error = last.outcome.error and f"on {name}: {last.outcome.error}"
                    return last
        raise _NoNode("; ".join(failures or refusals[:_MAX_ATTEMPTS]))

    async def _request(self, service: Service, task: Task, volumes: Iterable[str], command: str) -> RunTestRequest:
        spec, names = service.spec, set(volumes)
        mounts = ((one.verify_command, mount_of(one, spec)) for one in spec.backups)
        planned_commands = (
            text for text, mount in mounts if text and mount and expand(mount.source, task, None) in names
        )
        request = RunTestRequest(task=task, commands=[command] if command else dict.fromkeys(planned_commands))
        tasks = self._store.tasks.by("service", task.service_id)
        request.task.merges_image_volumes = any(one.merges_image_volumes for one in tasks)
        container = request.task.spec.container
        container.registry_auth = await self._credentials(container.image) or container.registry_auth
        request.secrets.extend(filter(None, (self._store.secrets.get(one.secret_id) for one in container.secrets)))
        request.configs.extend(filter(None, (self._store.configs.get(one.config_id) for one in container.configs)))
        monitor = spec.update.monitor.ToNanoseconds() / 1e9 if spec.update.HasField("monitor") else MONITOR_SECONDS
        request.monitor.FromNanoseconds(int(min(monitor, _MAX_MONITOR) * 1e9))
        return request

    async def _run(
        self, node: Node, request: RunTestRequest, on_data_read: Callable[[], Awaitable[None]] | None = None
    ) -> RunTestMessage:
        sent = copy.deepcopy(request)
        sent.task.CopyFrom(for_node(request.task, node))
        async with aclosing(self._jobs.nodes.call(node.id, _RUN_TEST, only(sent))) as answers:
            async for answer in answers:
                if (message := RunTestMessage.FromString(answer)).HasField("outcome"):
                    return message
                if on_data_read is not None:
                    await on_data_read()
        raise Unavailable("the test ended without an outcome")


def copied_group(volume: str, tables: ReadTables) -> plan.Group:
    """The volumes that are copied together with this one. Raises FailedPrecondition."""
    for group in plan.groups(tables.services, tables):
        if any(home.name == volume for home in group.homes):
            return replace(group, homes=tuple(sorted(group.homes, key=lambda home: home.name != volume)))
    raise FailedPrecondition(f"volume {volume} has no copies; copies=2 on its mount makes one")


def _task_with(volumes: Sequence[str], service: Service, node_id: str, tables: ReadTables) -> Task:
    """A new task for the slot that mounts the first volume, with the names of its volumes expanded.

    An implicit volume that is not among `volumes` would be empty, so its path has the shipped files or the image's.
    """
    spec, volume = service.spec, volumes[0]
    is_global = spec.HasField("global") or spec.HasField("global_job")
    slots: Sequence[int] = [0]
    if not is_global:
        used = (task.slot for task in tables.tasks.by("service", service.id) if task.slot)
        slots = sorted({1, *range(1, replicas_of(service) + 1), *used})
    blank = partial(example_task, service, node_id=node_id, spec=spec)
    task = next((task for slot in slots if mounting(volume, [task := blank(slot=slot)])), None)
    if task is None:
        raise FailedPrecondition(f"service {spec.annotations.name} has no slot that mounts volume {volume}")
    task.image_limits.update(service.image_limits)
    mount_implicit(task, (one for one in task.implicit_mounts if one.source in volumes))
    task.ClearField("implicit_mounts")
    for mount in claims_of(task).volumes.mounts:
        mount.source = expand(mount.source, task, None)
    return task


def _note_outcome(last: RunTestMessage, result: RestoreTestResult, status: BackupStatus, now: float) -> None:
    verification.record(status, result, last.outcome, now)
    if status.volume in last.damage:
        statuses.note_damage(status, last.damage[status.volume], now)


def _raise_failure(outcome: RestoreTest, subject: str) -> None:
    if outcome.error:
        raise RestoreTestFailed(f"the restore test of {subject} failed: {outcome.error}")
