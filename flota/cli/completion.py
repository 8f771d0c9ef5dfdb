"""Names for shell completion, requested from the daemon when the user presses Tab.

Never fails and never blocks the shell: without an answer in time there are no completions.
"""

from collections.abc import Awaitable, Callable, Iterable, Sequence
lazy import asyncio
lazy import os

lazy import click
lazy from google.protobuf.empty_pb2 import Empty

lazy from flota.cli.swarm.all_nodes import ask_all
lazy from flota.cli.volumes.actions import of_all_nodes
lazy from flota.client import lookup
lazy from flota.client.connection.contexts import DEFAULT, names
lazy from flota.client.connection.targets import target_of
lazy from flota.client.names import names_of
lazy from flota.client.problems import list_problems
lazy from flota.client.services import revisions_of
lazy from flota.client.stacks.inventory import history
lazy from flota.specs.services.schedules import all_runs, run_name
lazy from flota.specs.task_states import slot_name
lazy from flota.terminal.session import Session
lazy from flota.v1.control_pb2 import ListFilters, ListNodesRequest, ListServicesRequest, ListTasksRequest
lazy from flota.v1.disks_pb2 import NodeDiskRequest
lazy from flota.v1.local_pb2 import ListImagesRequest
lazy from flota.v1.notifications_pb2 import ListNotifiersRequest
lazy from flota.v1.objects_pb2 import Service
lazy from flota.v1.types_pb2 import TaskState
lazy from flota.v1.users_pb2 import ListUsersRequest

type Completer = Callable[[click.Context, click.Parameter, str], list[str]]

# Timeouts in seconds for a local and a remote daemon. FLOTA_COMPLETION_SECONDS overrides both.
_TIMEOUT, _TIMEOUT_ELSEWHERE = 1.0, 3.0


def _named(*kinds: str) -> Callable[[Session], Awaitable[Iterable[str]]]:
    async def ask(session: Session) -> Iterable[str]:
        own = ["self"] if "node" in kinds and session.one_node else []
        return [*own, *[name for kind in kinds for name in await names_of(session, kind)]]

    return ask


async def _tasks(session: Session) -> Iterable[str]:
    running = TaskState.TASK_STATE_RUNNING
    answer = await session.control.ListTasks(ListTasksRequest(filters=ListFilters(desired_states=[running])))
    tasks = [task for task in answer.tasks if task.status.state <= running]
    return [
        *{task.service_annotations.name for task in tasks},
        *(f"{task.service_annotations.name}.{slot_name(task.slot) or task.node_id}" for task in tasks),
    ]


async def _users(session: Session) -> Iterable[str]:
    return [user.name for user in (await session.users.ListUsers(ListUsersRequest())).users]


async def _images(session: Session) -> Iterable[str]:
    if not session.one_node:
        answers = await ask_all(session, lambda node_id: session.disks.ListImages(NodeDiskRequest(node_id=node_id)))
        return [reference for _, one in answers.given for image in one.images for reference in image.references]
    answer = await session.agent.ListImages(ListImagesRequest())
    return [reference for image in answer.images for reference in image.references]


async def _volumes(session: Session) -> Iterable[str]:
    return [one.volume.name for one in await of_all_nodes(session)]


async def _backup_targets(session: Session) -> Iterable[str]:
    return [target.name for target in (await session.backups.ListBackupTargets(Empty())).targets]


async def _notifiers(session: Session) -> Iterable[str]:
    return [one.name for one in (await session.control.ListNotifiers(ListNotifiersRequest())).notifiers]


async def _problems(session: Session, code: str) -> Iterable[str]:
    """The codes of the current problems, or the names of the objects that have the problem `code`."""
    found = await list_problems(session)
    return [one.name for one in found if one.code == code] if code else [one.code for one in found]


async def _node_labels(session: Session, name: str) -> Iterable[str]:
    found = [await lookup.node(session, name)] if name else (await session.control.ListNodes(ListNodesRequest())).nodes
    return [key for node in found for key in node.spec.annotations.labels]


async def _service_revisions(session: Session, name: str) -> Iterable[str]:
    return [str(one.number) for one in (await revisions_of(session, name))[1]] if name else []


async def _stack_revisions(session: Session, name: str) -> Iterable[str]:
    return [str(one.revision.revision) for one in await history(session, name)] if name else []


def _runs(service: Service) -> Iterable[str]:
    return ["last", *map(run_name, all_runs(service.schedule_status))]


def of_service(parts: Callable[[Service], Iterable[str]]) -> Completer:
    """Complete the `parts` of the named service, or of all services if no name has been typed yet."""

    async def ask(session: Session, name: str) -> Iterable[str]:
        if name:
            return parts(await lookup.service(session, name))
        return [
            part for one in (await session.control.ListServices(ListServicesRequest())).services for part in parts(one)
        ]

    return _depending_on("service", ask)


def _depending_on(argument: str, ask: Callable[[Session, str], Awaitable[Iterable[str]]]) -> Completer:
    """Return a completer that passes the value of the command's `argument` to `ask`, or "" if it is not typed yet."""

    def complete(ctx: click.Context, param: click.Parameter, incomplete: str) -> list[str]:
        # While an option lacks its value, click leaves the arguments unparsed.
        typed = ctx.params.get(argument) or next(iter(ctx.args), "")
        return _completer(lambda session: ask(session, typed))(ctx, param, incomplete)

    return complete


def _completer(ask: Callable[[Session], Awaitable[Iterable[str]]], ending: str = "") -> Completer:
    def complete(ctx: click.Context, param: click.Parameter, incomplete: str) -> list[str]:
        given = ctx.params.get(param.name or "") if param.nargs == -1 else None
        known = set(given) if isinstance(given, tuple) else set()
        names = {name for name in _asked(ctx, ask) if name and name not in known and name.startswith(incomplete)}
        return [name + ending for name in sorted(names)]

    return complete


def _asked(ctx: click.Context, ask: Callable[[Session], Awaitable[Iterable[str]]]) -> Iterable[str]:
    async def names() -> Iterable[str]:
        given = ctx.find_root().params
        session = Session(target_of(given.get("host") or "", given.get("context") or ""))
        try:
            async with asyncio.timeout(timeout_seconds or (_TIMEOUT_ELSEWHERE if session.elsewhere else _TIMEOUT)):
                await session.open(may_ask=False)
                return await ask(session)
        finally:
            await session.close()

    try:
        timeout_seconds = float(os.environ.get("FLOTA_COMPLETION_SECONDS") or 0)
        return asyncio.run(names())
    except Exception:  # noqa: BLE001 - whatever it is, a person who presses Tab cannot do anything about it
        return ()


def contexts(ctx: click.Context, param: click.Parameter, incomplete: str) -> list[str]:
    return [name for name in (DEFAULT, *names()) if name.startswith(incomplete)]


def one_of(words: Sequence[str]) -> Completer:
    """Complete from a fixed list of words."""
    return lambda ctx, param, incomplete: [word for word in words if word.startswith(incomplete)]


services = _completer(_named("service"))
scales = _completer(_named("service"), ending="=")
tasks = _completer(_tasks)
nodes = _completer(_named("node"))
networks = _completer(_named("network"))
secrets = _completer(_named("secret"))
configs = _completer(_named("config"))
images = _completer(_images)
stacks = _completer(_named("stack"))
volumes = _completer(_volumes)
users = _completer(_users)
services_and_stacks = _completer(_named("service", "stack"))
backup_targets = _completer(_backup_targets)
notifiers = _completer(_notifiers)
problems = _depending_on("code", _problems)
node_labels = _depending_on("node", _node_labels)
service_revisions = _depending_on("service", _service_revisions)
stack_revisions = _depending_on("name", _stack_revisions)
runs = of_service(_runs)
