"""Executes the plan of a large stack.

The managers check all changes first (CheckChanges). The deploy lock and the stack's revisions are stored as configs.
The deploy stops if the client exits.
"""

import asyncio
import copy
from collections import Counter
from collections.abc import Awaitable, Callable, Sequence
from contextlib import suppress
from dataclasses import replace
from typing import Any

import grpc

from flota.base.wall_time import wall_time
from flota.client.errors import ClientError, NotConverged, Refused
from flota.client.retry import retry_on_conflict
from flota.client.rollouts import stored_or_evaluated
from flota.client.session import Session
from flota.client.stacks.inventory import inventory, judged, tasks_of
from flota.client.stacks.large.deploy_lock import deploy_lock, who
from flota.client.stacks.large.removed_tasks import wait_until_gone
from flota.client.stacks.large.rotations import external_versions, older_values
from flota.client.stacks.reporting import Options, Reporter, wait_for
from flota.client.text.lines import lines_of, multiline
from flota.client.waiting import Display
from flota.rpc.errors import names_in, reason_of
from flota.specs.messages.error_reasons import refused_change
from flota.specs.services.convergence import Convergence
from flota.specs.task_states import is_wanted
from flota.stacks import changes as planned
from flota.stacks import records, unapplied
from flota.stacks.additions import apply_additions
from flota.stacks.difference import by_names, is_any_different
from flota.stacks.fingerprint import same_secret
from flota.stacks.label_routes import leave_to_traefik
from flota.stacks.model import Stack, StackState
from flota.stacks.older_images import older_images
from flota.stacks.plan import DeployPlan
from flota.stacks.plan import plan as make_plan
from flota.stacks.unnamed import has_commands
from flota.v1 import control_pb2 as api
from flota.v1.objects_pb2 import Service, Task
from flota.v1.stack_pb2 import StackChange, StackEvent

_VERBS = {planned.CREATE: "Create", planned.UPDATE: "Update", planned.REMOVE: "Remove"}


async def plan(session: Session, stack: Stack, options: Options, keep_objects: bool = False) -> DeployPlan:
    """The plan, with the managers' refusal if there is one."""
    made, _, refusal = await _plan(session, stack, options, keep_objects)
    return made.with_refusal(*refusal) if refusal else made


async def deploy(
    session: Session,
    name: str,
    prepare: Callable[[], Awaitable[Stack]],
    options: Options,
    reporter: Reporter,
    keep_objects: bool = False,
) -> None:
    """Deploy the stack that `prepare` returns."""
    executor = _Executor(session, name, reporter, options.stall_timeout, is_deploy=not keep_objects)
    async with deploy_lock(session, name, reporter.say):
        made, changes, refusal = await _plan(session, await prepare(), options, keep_objects)
        if refusal:
            raise Refused("{} {}: {}; nothing of stack {} was changed".format(*refusal, name))
        if options.plan_digest not in ("", made.digest):
            raise Refused(f"the plan has changed since it was shown; nothing of stack {name} was changed")
        await asyncio.to_thread(planned.add_fingerprints, changes)
        reporter.pending = planned.service_names(changes)
        end = 1 + [change.action for change in changes].index(StackChange.ACTION_RECORD_REVISION)
        await executor.run(changes[:end])
    if not options.detach:
        await executor.run(changes[end : end + 1])
        end += 1
    if any(change.action == planned.REMOVE for change in changes[end:]):
        async with deploy_lock(session, name, reporter.say):
            await executor.run(changes[end:])
    else:
        await executor.run(changes[end:])


async def _plan(
    session: Session, stack: Stack, options: Options, keep_objects: bool
) -> tuple[DeployPlan, list[StackChange], tuple[str, str, str] | None]:
    """Return the plan, its changes, and the first change that the managers would refuse, as (kind, name, reason)."""
    existing = await inventory(session, stack.name)
    if stack.additions or stack.behind_traefik:
        stack = copy.copy(stack)
        for finding in (*apply_additions(stack, existing.services), *leave_to_traefik(stack, existing.services)):
            session.warn(finding)
    verdict = unapplied.Verdict(stack.unapplied, "")
    if stack.restored is None:
        verdict = await judged(session, stack, existing)
        stack = replace(stack, unapplied=verdict.entries)
        for warning in unapplied.settle_profiles(stack, existing):
            session.warn(warning)
    tasks = await tasks_of(session, [service.id for service in existing.services.values()])
    wanted = Counter(task.service_id for task in tasks if is_wanted(task))
    if keep_objects:
        await _hide_services_with_files(session, stack, existing, tasks)
    existing.tasks = {name: wanted[service.id] for name, service in existing.services.items()}
    networks = (await session.control.ListNetworks(api.ListNetworksRequest())).networks
    existing.all_networks = {network.id: network for network in networks}
    existing.resolved = await external_versions(session, stack, existing) if stack.restored is None else {}
    existing.untrusted_commands = _with_untrusted_commands(stack, existing)
    # Comparing a secret's content takes a slow hash.
    made = await asyncio.to_thread(
        make_plan,
        stack,
        existing,
        prune=options.prune,
        keep_objects=keep_objects,
        leaves_jobs=keep_objects,
        revisions=existing.revisions,
        resolve_image=options.resolve_image,
        same_secret=same_secret,
    )
    images = older_images(made, existing.services) if stack.restored is not None else ()
    for warning in (*older_values(made, existing), *images):
        session.warn(warning)
    changes = planned.deploy_changes(made, stack, detach=options.detach, source=options.source, deployed_by=who())
    if verdict.refusal:
        return made, changes, ("stack", stack.name, verdict.refusal)
    for change in changes:
        change.goes_back = keep_objects
    versions = {service.id: service.meta.version.index for service in existing.services.values()}
    return made, changes, await first_refusal(session, stack.name, changes, versions, is_deploy=not keep_objects)


async def _hide_services_with_files(
    session: Session, stack: Stack, existing: StackState, tasks: Sequence[Task]
) -> None:
    """Keep a rollback from removing the later services whose files in a VOLUME a prune would not delete either."""
    with_files = {task.service_id for task in tasks if task.status.container.held_volumes}
    for name in sorted(existing.services.keys() - {spec.annotations.name for spec in stack.services}):
        if (id := existing.services[name].id) not in with_files:
            continue
        prune = StackChange(action=planned.REMOVE, kind="service", name=name, object_id=id)
        if refusal := await first_refusal(session, stack.name, [prune], {}, is_deploy=True):
            session.warn(f"the rollback keeps service {name}, because {refusal[2]}")
            existing.services = {other: one for other, one in existing.services.items() if other != name}


def _with_untrusted_commands(stack: Stack, existing: StackState) -> set[str]:
    """Only the managers know what gives host access, so any change of a task that an operator has written may."""
    networks = {id: network.spec.annotations.name for id, network in existing.all_networks.items()}
    lost = existing.services.keys() - {spec.annotations.name for spec in stack.services}
    names = {name for name in lost if existing.services[name].written_by_operator}
    for spec in stack.services:
        live = existing.services.get(spec.annotations.name)
        if live is None or not live.written_by_operator or not any(map(has_commands, live.spec.backups)):
            continue
        if is_any_different(by_names(live.spec, networks), spec, ["task"]):
            names.add(spec.annotations.name)
    return names


def _gaps_of(content: bytes) -> set[str]:
    revision = records.unpack(content)
    return set(revision.unapplied if revision is not None else ())


async def first_refusal(
    session: Session, stack: str, changes: Sequence[StackChange], versions: dict[str, int], *, is_deploy: bool = False
) -> tuple[str, str, str] | None:
    """Return the first change that the managers would refuse, if any. `versions` maps service ids to versions."""
    request = api.CheckChangesRequest(deployed_stack=stack if is_deploy else "", from_file=is_deploy)
    for change in changes:
        if change.action == planned.CREATE or (change.kind == "service" and change.action in planned.WRITES):
            call = _request(change, versions.get(change.object_id, 0), is_deploy)
            if change.kind in ("secret", "config"):
                # Omit the data, which may be large or confidential.
                call.spec.ClearField("data")
            request.changes.add(**{f"{_VERBS[change.action].lower()}_{change.kind}": call})
    try:
        await session.control.CheckChanges(request)
    except grpc.aio.AioRpcError as error:
        details = error.details() or ""
        if error.code() == grpc.StatusCode.UNAVAILABLE:
            raise
        if (refused := refused_change(names_in(error), details)) is None:
            return "stack", stack, details
        kind, name, why = refused
        return kind, name, planned.with_hint(kind, why, reason_of(error))
    return None


def _request(change: StackChange, version: int, is_deploy: bool) -> Any:
    """Build the RPC request for a change, such as a CreateNetworkRequest."""
    request = getattr(api, f"{_VERBS[change.action]}{change.kind.title()}Request")()
    if change.action != planned.CREATE:
        setattr(request, f"{change.kind}_id", change.object_id)
    if change.action != planned.REMOVE:
        request.spec.CopyFrom(getattr(change, change.kind))
    if change.action == planned.UPDATE:
        request.version.index = version
    if (change.action, change.kind) == (planned.REMOVE, "service"):
        request.prunes = is_deploy
    elif change.kind == "service":
        request.goes_back = change.goes_back
    return request


class _Executor:
    def __init__(
        self, session: Session, name: str, reporter: Reporter, stall_timeout: float | None, *, is_deploy: bool
    ) -> None:
        self._is_deploy = is_deploy
        self._session, self._name, self._reporter, self._stall_timeout = session, name, reporter, stall_timeout
        # `_deployed` is keyed by service name. `_created` and `_changed` hold ids; a created service is in both.
        self._deployed: dict[str, Service] = {}
        self._created: set[str] = set()
        self._changed: set[str] = set()
        self._counted: list[str] = []
        self._revision_id = ""

    async def run(self, changes: Sequence[StackChange]) -> None:
        for change in changes:
            match change.action:
                case StackChange.ACTION_WARN:
                    self._reporter.report(planned.event_of(change))
                case StackChange.ACTION_WAIT_FOR_DEPENDENCIES:
                    await self._wait_for_dependencies(change)
                case StackChange.ACTION_RECORD_REVISION:
                    await self._record_revision(change)
                case StackChange.ACTION_WAIT_FOR_CONVERGENCE:
                    await self._wait_for_convergence()
                case StackChange.ACTION_WAIT_FOR_TASKS:
                    await wait_until_gone(self._session, list(change.service_ids), change.stopped_is_enough)
                case StackChange.ACTION_TRIM_HISTORY:
                    await self._trim_history()
                case _:
                    await self._write(change)

    async def _write(self, change: StackChange) -> None:
        changed, answer, failure = True, None, ""
        try:
            changed, answer = await retry_on_conflict(lambda: self._call(change))
        except grpc.aio.AioRpcError as error:
            if error.code() == grpc.StatusCode.UNAVAILABLE:
                raise
            if change.action != planned.REMOVE or error.code() != grpc.StatusCode.NOT_FOUND:
                failure = f"{change.kind} {change.name}: {error.details()}"
        if failure and not change.may_fail:
            raise ClientError(failure)
        event = planned.event_of(change, changed)
        self._reporter.report(event)
        self._counted += [event.counts_as] if event.counts_as else []
        if failure:
            self._reporter.not_removed.append(failure)
        if answer is not None and change.HasField("service"):
            self._reporter.pending.remove(change.name)
            self._deployed[change.name] = answer.service
            if change.action == planned.CREATE:
                self._created.add(answer.service.id)
            if changed:
                self._changed.add(answer.service.id)
                for warning in answer.warnings:
                    self._reporter.warn(f"service {change.name}: {warning}")

    async def _call(self, change: StackChange) -> tuple[bool, Any]:
        """Apply the change by RPC. Returns whether anything changed, and the response."""
        control, kind, version = self._session.control, change.kind, 0
        if change.action == planned.UPDATE:
            get = getattr(api, f"Get{kind.title()}Request")(**{f"{kind}_id": change.object_id})
            version = getattr(await getattr(control, f"Get{kind.title()}")(get), kind).meta.version.index
        request = _request(change, version, self._is_deploy)
        if (change.action, kind) == (planned.UPDATE, "service") and change.service.task.container.mounts:
            request.deployed_services.extend(self._deployed)
        answer = await getattr(control, f"{_VERBS[change.action]}{kind.title()}")(request)
        return not change.HasField("service") or answer.service.meta.version.index != version, answer

    async def _remove_quietly(self, kind: str, id: str) -> None:
        with suppress(grpc.aio.AioRpcError):
            await self._call(StackChange(action=planned.REMOVE, kind=kind, object_id=id))

    async def _wait(self, event: StackEvent) -> None:
        display = self._reporter.report(event) or Display()
        services = [service for service in self._deployed.values() if service.id in event.waits_for]
        if services:
            await wait_for(self._session, event, services, self._created, display, self._stall_timeout)

    async def _wait_for_dependencies(self, change: StackChange) -> None:
        try:
            await self._wait(planned.dependency_event(change, {name: each.id for name, each in self._deployed.items()}))
        except NotConverged as failure:
            left = planned.not_deployed(self._reporter.pending)
            reason, *details = lines_of(str(failure))
            raise ClientError(multiline([f"{reason}; {left}, as {change.name} depends on it", *details])) from None

    async def _wait_for_convergence(self) -> None:
        nodes = {node.id: node for node in (await self._session.control.ListNodes(api.ListNodesRequest())).nodes}
        states = {service.id: Convergence(service, nodes=nodes) for service in self._deployed.values()}
        for task in await tasks_of(self._session, list(states)):
            states[task.service_id].observe_task(task)
        for convergence in states.values():
            convergence.stored = stored_or_evaluated(None, convergence, 0.0)
        waited = [each.service for id, each in states.items() if id in self._changed or not each.progress().converged]
        try:
            await self._wait(planned.convergence_event(waited))
        except NotConverged as failure:
            await self._set_outcome(str(failure).partition("\n")[0])
            raise
        await self._set_outcome(records.CONVERGED)

    async def _record_revision(self, change: StackChange) -> None:
        if not change.revision:
            return
        past = (await inventory(self._session, self._name)).revisions
        revision = records.next_revision(change.revision, past, records.summary_of(self._counted), wall_time())
        if revision.id and _gaps_of(revision.content) != _gaps_of(past[0].content):
            # A client cannot change a revision.
            revision = records.next_revision(change.revision, past, "nothing changed", wall_time())
        self._revision_id = revision.id
        if not revision.id:
            request = api.CreateConfigRequest(spec=records.as_config(revision).spec)
            self._revision_id = (await self._session.control.CreateConfig(request)).config.id

    async def _set_outcome(self, outcome: str) -> None:
        """Record the outcome in the revision. RPC errors are ignored, because the outcome is only informational."""
        if not self._revision_id:
            return
        with suppress(grpc.aio.AioRpcError):
            now = (await self._session.control.GetConfig(api.GetConfigRequest(config_id=self._revision_id))).config
            now.spec.annotations.labels[records.OUTCOME] = records.short_outcome(outcome)
            request = api.UpdateConfigRequest(config_id=now.id, version=now.meta.version, spec=now.spec)
            await self._session.control.UpdateConfig(request)

    async def _trim_history(self) -> None:
        existing = await inventory(self._session, self._name)
        trimmed = records.trim(existing.revisions, existing)
        for kind, id in [*(("config", old.id) for old in existing.revisions[records.KEPT :]), *trimmed.unneeded]:
            await self._remove_quietly(kind, id)
        if trimmed.notice and planned.ROTATED in self._counted:
            self._reporter.say(trimmed.notice)
