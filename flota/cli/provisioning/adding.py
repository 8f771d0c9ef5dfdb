"""Makes machines nodes: checks all of them, and only then installs flota and has them join.

Every step looks at the machine first, so the command can be run again after any failure.
"""

from __future__ import annotations

import asyncio
import ipaddress
import json
import tempfile
from collections.abc import Awaitable, Callable, Iterator, Mapping, Sequence
from contextlib import AsyncExitStack
from dataclasses import dataclass, field, replace
from pathlib import Path

import click
import grpc.aio

from flota.base.background import TaskGroup
from flota.base.package_files import BadPackage, describe, file_name, pack_installed, running_version
from flota.cli.failures import CommandFailed, fail_with
from flota.cli.provisioning import checks, remembering
from flota.cli.provisioning.facts import Facts, gather_facts
from flota.cli.provisioning.rights import require_admin
from flota.cli.provisioning.ssh import Machine, MachineFailed, connected
from flota.cli.upgrade.packages import PackageFile, swarm_package
from flota.client import lookup
from flota.client.errors import ClientError
from flota.client.nodes import change
from flota.client.reconnect import until_answered
from flota.client.session import Session, connect, failure_of
from flota.specs.networks.subnets import warnings_for_node
from flota.v1.control_pb2 import GetClusterRequest, GetJoinTokensRequest, ListNetworksRequest, ListNodesRequest
from flota.v1.objects_pb2 import ManagerStatus, Node
from flota.v1.specs_pb2 import NodeSpec
from flota.v1.types_pb2 import NodeAvailability, NodeRole, NodeState

# Where a worker looks for packages (worker/kept_packages.py).
_KEPT = "/var/lib/flota/upgrade/packages"
_MAX_MACHINES_AT_ONCE = 10
# Seconds.
_UPLOAD_TIMEOUT, _INSTALL_TIMEOUT, _READY_TIMEOUT, _POLL = 1800.0, 1800.0, 120.0, 0.25


@dataclass(frozen=True)
class Wanted:
    """The command line."""

    destinations: Sequence[str]
    as_managers: bool = False
    files: Mapping[str, PackageFile] = field(default_factory=dict)
    advertise_address: str = ""
    labels: Mapping[str, str] = field(default_factory=dict)
    # For a new swarm.
    context_name: str = ""
    address_pools: Sequence[str] = ()


@dataclass
class _Candidate:
    machine: Machine
    is_manager: bool
    facts: Facts = field(default_factory=Facts)
    # What is to be installed; None: nothing.
    file: PackageFile | None = None

    def say(self, text: str) -> None:
        click.echo(f"{self.machine.destination}: {text}")


async def add(session: Session | None, wanted: Wanted) -> None:
    """Add the machines to the session's swarm; without one, the first begins a swarm. Raises ClientError."""
    async with AsyncExitStack() as stack:
        if session is not None:
            await require_admin(session, "node add")
        nodes = await _nodes(session) if session is not None else []
        machines, unreachable = await stack.enter_async_context(connected(wanted.destinations))
        _refuse(unreachable)
        candidates = [_Candidate(machine, wanted.as_managers) for machine in machines]
        first, folder = candidates[0], Path(stack.enter_context(tempfile.TemporaryDirectory()))
        managers = _managers(nodes)

        async def poll(candidate: _Candidate) -> None:
            candidate.facts = await gather_facts(candidate.machine, managers)

        _refuse(await _each(candidates, poll))
        context = ""
        if session is None:
            first.is_manager = True
            context = remembering.name_for(
                wanted.context_name, first.facts.hostname, wanted.destinations, first.facts.is_manager
            )
            if first.machine.needs_password:
                _refuse([f"{first.machine.destination}: sudo asks for a password, but every later command logs in "
                         "there: use root, or NOPASSWD in sudoers"])  # fmt: skip
            if first.facts.is_manager:
                # The swarm of an earlier run.
                session = await stack.enter_async_context(connect(remembering.address(first.machine.destination)))
                nodes = await _nodes(session)
                found = checks.init_obstacles([one.facts for one in candidates], nodes)
                _refuse([f"{first.machine.destination}: {text}" for text in found])
                first.say("has begun a swarm already")
                managers = _managers(nodes)
                _refuse(await _each(candidates, poll))
        await _check(candidates, _Packages(wanted.files, session, nodes, folder), session, nodes, wanted)

        failures = await _each(candidates, _install)
        ready = [one for one in candidates if one.file is None]
        if session is None:
            if first not in ready:
                fail_with(failures)
            if failed := await _each([first], lambda one: _init(one, wanted)):
                fail_with([*failures, *failed])
            session = await stack.enter_async_context(connect(remembering.address(first.machine.destination)))
        if context:
            remembering.begin(context, first.machine.destination, (await session.info()).cluster_id)
            first.say(f"commands go there from now on (context {context})")
        joining = _Joining(session, wanted, context or remembering.name_in_use(session))
        fail_with([*failures, *await _each(ready, joining.join)])


def _refuse(obstacles: Sequence[str]) -> None:
    if obstacles:
        fail_with([*obstacles, "no machine was changed"])


async def _each(candidates: Sequence[_Candidate], step: Callable[[_Candidate], Awaitable[None]]) -> list[str]:
    """Take a step on several machines at once; returns a line for each where it failed."""
    slots = asyncio.Semaphore(_MAX_MACHINES_AT_ONCE)

    async def one(candidate: _Candidate) -> str:
        try:
            async with slots:
                await step(candidate)
        except (MachineFailed, ClientError) as error:
            return f"{candidate.machine.destination}: {error}"
        return ""

    async with TaskGroup() as group:
        steps = [group.create_task(one(candidate)) for candidate in candidates]
    return [line for each in steps if (line := each.result())]


async def _nodes(session: Session) -> list[Node]:
    return list((await until_answered(session, lambda: session.control.ListNodes(ListNodesRequest()))).nodes)


def _managers(nodes: Sequence[Node]) -> list[str]:
    """The addresses of the managers that work, the leader's first."""
    statuses = sorted((node.manager_status for node in nodes), key=lambda status: not status.leader)
    return [one.address for one in statuses if one.address and one.reachability == ManagerStatus.REACHABILITY_REACHABLE]


class _Packages:
    """The package for each architecture: the user's file, else the swarm's, else the one that this command is of."""

    def __init__(
        self, files: Mapping[str, PackageFile], session: Session | None, nodes: Sequence[Node], folder: Path
    ) -> None:
        self.are_given = bool(files)
        self._found: dict[str, PackageFile | CommandFailed] = dict(files)
        self._session, self._nodes, self._folder = session, nodes, folder

    async def get(self, architecture: str) -> PackageFile:
        """Raises CommandFailed."""
        if architecture not in self._found:
            try:
                self._found[architecture] = await self._find(architecture)
            except CommandFailed as error:
                self._found[architecture] = error
        if isinstance(found := self._found[architecture], CommandFailed):
            raise found
        return found

    async def _find(self, architecture: str) -> PackageFile:
        if self._session is not None and not self.are_given:
            with self._session.typed_errors():
                return await swarm_package(self._session, self._nodes, architecture, self._folder)
        if (version := running_version()) and not self.are_given:
            own = self._folder / "own.deb"
            try:
                if not own.exists():
                    await asyncio.to_thread(pack_installed, version, own)
                if (package := describe(own)).architecture == architecture:
                    return PackageFile(own, package)
            except BadPackage as error:
                raise CommandFailed(f"cannot make a package of this flota ({error}): give --package FILE") from None
        raise CommandFailed(f"it needs flota's package for {architecture}: give --package FILE (make deb builds one)")


async def _check(
    candidates: Sequence[_Candidate],
    packages: _Packages,
    session: Session | None,
    nodes: Sequence[Node],
    wanted: Wanted,
) -> None:
    """Choose what each machine gets. Raises CommandFailed with the obstacles of all."""
    managers, obstacles = _managers(nodes), []
    for number, candidate in enumerate(candidates):
        facts, destination = candidate.facts, candidate.machine.destination
        earlier = [(other.machine.destination, other.facts) for other in candidates[:number]]
        found = [*checks.membership_obstacles(facts, nodes), *checks.name_obstacles(facts, earlier, nodes)]
        if not found and not facts.node_id:
            found += checks.joining_obstacles(facts, candidate.is_manager, managers)
            if len(candidates) > 1 and (address := wanted.advertise_address) and address not in facts.interfaces:
                found.append(f"it has no interface {address}, which --advertise-addr must name for several machines")
            found += await _choose_package(candidate, packages)
            for text in checks.warnings(facts, managers) if not found else ():
                candidate.machine.warn(text)
        elif not found and (given := wanted.files.get(facts.architecture)) and given.package.sha256 not in facts.kept:
            candidate.machine.warn(f"it is a node already and keeps its flota: flota upgrade --package {given.path}")
        obstacles += [f"{destination}: {text}" for text in found]
    _refuse(obstacles)
    if session is not None:
        await _warn_of_subnets(session, [one for one in candidates if not one.facts.node_id], nodes)
    for candidate in candidates:
        facts = candidate.facts
        candidate.say(f"checked {facts.hostname} ({facts.system_name}, {facts.architecture})")


async def _warn_of_subnets(session: Session, candidates: Sequence[_Candidate], nodes: Sequence[Node]) -> None:
    """A collision is no obstacle: the command that mends it avoids a machine's ranges only once it is a node."""
    cluster = (await session.control.GetCluster(GetClusterRequest())).cluster
    networks = (await session.control.ListNetworks(ListNetworksRequest())).networks
    for candidate in candidates:
        for text in warnings_for_node(candidate.facts.ranges, cluster, networks, nodes):
            candidate.machine.warn(text)


async def _choose_package(candidate: _Candidate, packages: _Packages) -> list[str]:
    """Returns the obstacles. A flota that runs there will do unless the user names a file, or the swarm has one."""
    facts = candidate.facts
    may_stay = bool(facts.state) and not packages.are_given
    if obstacles := list(checks.installation_obstacles(facts)):
        return [] if may_stay else obstacles
    try:
        file = await packages.get(facts.architecture)
    except CommandFailed as error:
        return [] if may_stay else [str(error)]
    has_version = bool(facts.state) and facts.installed == file.package.version
    if not has_version or (packages.are_given and file.package.sha256 not in facts.kept):
        candidate.file = file
    return []


async def _install(candidate: _Candidate) -> None:
    if candidate.file is None:
        return
    machine, package = candidate.machine, candidate.file.package
    path = f"{_KEPT}/{file_name(package)}"
    candidate.say(f"copying flota {package.version} ({package.size / 1e6:.0f} MB)")
    receive = f'umask 066 && mkdir -p /var/lib/flota && umask 077 && mkdir -p {_KEPT} && cat >"$0.part"'
    await machine.run("sh", "-c", receive, path, given=candidate.file.path.read_bytes(), limit=_UPLOAD_TIMEOUT)
    candidate.say("installing")
    await machine.script("install.sh", path, package.sha256, limit=_INSTALL_TIMEOUT)
    candidate.file = None


async def _init(candidate: _Candidate, wanted: Wanted) -> None:
    address = wanted.advertise_address or "".join(_usable(candidate.machine.address))
    pools = [f"--default-addr-pool={pool}" for pool in wanted.address_pools]
    printed = await candidate.machine.run("flota", "swarm", "init", "--format=json", *_advertising(address), *pools)
    answer = json.loads(printed)
    candidate.facts = replace(candidate.facts, node_id=answer["NodeID"], is_manager=True)
    candidate.say(f"began a swarm at {answer['Address']}")


def _usable(address: str) -> Iterator[str]:
    """The address at which ssh reached a machine, unless no other machine could use it."""
    try:
        parsed = ipaddress.ip_address(address)
    except ValueError:
        return
    if not parsed.is_loopback and not parsed.is_link_local:
        yield address


def _advertising(address: str) -> list[str]:
    return [f"--advertise-addr={address}"] if address else []


class _Joining:
    """Has machines join, managers one at a time, and waits until each works."""

    def __init__(self, session: Session, wanted: Wanted, context: str) -> None:
        self._session, self._wanted, self._context = session, wanted, context
        self._manager_turn = asyncio.Lock()

    async def join(self, candidate: _Candidate) -> None:
        """Raises MachineFailed, ClientError."""
        destination = candidate.machine.destination

        def describe_node(spec: NodeSpec) -> None:
            spec.annotations.labels.update({remembering.DESTINATION_LABEL: destination, **self._wanted.labels})
            if candidate.is_manager:
                spec.desired_role = NodeRole.NODE_ROLE_MANAGER

        async with self._manager_turn if candidate.is_manager else asyncio.Lock():
            node_id = candidate.facts.node_id or await self._enter(candidate)
            await until_answered(self._session, lambda: change(self._session, node_id, describe_node))
            node = await self._until_ready(node_id, candidate.is_manager)
        if node.role == NodeRole.NODE_ROLE_MANAGER and not candidate.machine.needs_password:
            remembering.add_manager(self._context, destination)
        role = "manager" if node.role == NodeRole.NODE_ROLE_MANAGER else "worker"
        candidate.say(f"{node.description.hostname} is a {role}, and Ready")
        if node.spec.availability != NodeAvailability.NODE_AVAILABILITY_ACTIVE:
            name = node.description.hostname
            candidate.machine.warn(f"it gets no new tasks until: flota node update --availability active {name}")

    async def _enter(self, candidate: _Candidate) -> str:
        session = self._session
        tokens = (await until_answered(session, lambda: session.control.GetJoinTokens(GetJoinTokensRequest()))).tokens
        managers = _managers(await _nodes(session))
        candidate.say("joining")
        printed = await candidate.machine.run(
            "flota", "swarm", "join", "--format=json", "--token-file=-", *_advertising(self._wanted.advertise_address),
            *managers, given=(tokens.manager if candidate.is_manager else tokens.worker).encode(),
        )  # fmt: skip
        return str(json.loads(printed)["NodeID"])

    async def _until_ready(self, node_id: str, is_manager: bool) -> Node:
        why = ""
        try:
            async with asyncio.timeout(_READY_TIMEOUT):
                while True:
                    try:
                        node = await lookup.node(self._session, node_id)
                        if not (why := _lacks(node, is_manager)):
                            return node
                    except grpc.aio.AioRpcError as error:
                        why = str(failure_of(error, self._session.host))
                    await asyncio.sleep(_POLL)
        except TimeoutError:
            raise MachineFailed(f"it has joined, but {why} after {_READY_TIMEOUT:.0f} s: flota doctor there") from None


def _lacks(node: Node, is_manager: bool) -> str:
    if node.status.state != NodeState.NODE_STATE_READY:
        return "is not Ready"
    is_reachable = node.manager_status.reachability == ManagerStatus.REACHABILITY_REACHABLE
    return (
        "is no reachable manager"
        if is_manager and not (is_reachable and node.role == NodeRole.NODE_ROLE_MANAGER)
        else ""
    )
