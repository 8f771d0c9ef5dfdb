"""Adds machines as nodes: checks all of them first, then installs flota, joins them and tests the network.

Every step checks the machine's current state, so the command can be repeated after any failure.
"""

import asyncio
import json
from collections.abc import Awaitable, Callable, Mapping, Sequence
from contextlib import AsyncExitStack
from dataclasses import dataclass, field, replace
from pathlib import Path

import grpc.aio

from flota.admin.provisioning import TESTED_BY_CALLER, addresses, checks, network_test, ssh_destinations
from flota.admin.provisioning.facts import Facts, gather_facts
from flota.admin.provisioning.packages import Packages
from flota.admin.provisioning.rights import require_admin
from flota.admin.provisioning.ssh import Machine, MachineFailed, connected
from flota.admin.upgrade.packages import PackageFile, package_folder
from flota.client import lookup
from flota.client.errors import ClientError, Lines
from flota.client.nodes import change
from flota.client.reconnect import until_answered
from flota.client.session import Session, connect, failure_of
from flota.integrations.package_files import file_name
from flota.specs.messages.command_lines import shell_words
from flota.specs.messages.error_reasons import Reason, reason_from_text
from flota.specs.networks.subnets import warnings_for_node
from flota.specs.syntax.units import format_size
from flota.terminal.failures import CommandFailed, fail_with
from flota.terminal.output.screen import echo
from flota.v1.control_pb2 import GetClusterRequest, GetJoinTokensRequest, ListNetworksRequest, ListNodesRequest
from flota.v1.objects_pb2 import ManagerStatus, Node
from flota.v1.specs_pb2 import NodeSpec
from flota.v1.types_pb2 import NodeAvailability, NodeRole, NodeState

# The directory in which a worker stores packages (worker/calls/kept_packages.py).
_KEPT = "/var/lib/flota/upgrade/packages"
_MAX_MACHINES_AT_ONCE = 10
# Seconds.
_UPLOAD_TIMEOUT, _INSTALL_TIMEOUT, _READY_TIMEOUT, _POLL = 1800.0, 1800.0, 120.0, 0.25


@dataclass(frozen=True)
class Wanted:
    """The options of `node add`."""

    destinations: Sequence[str]
    as_managers: bool = False
    files: Mapping[str, PackageFile] = field(default_factory=dict)
    advertise_address: str = ""
    labels: Mapping[str, str] = field(default_factory=dict)
    # The name of the context to create for a new swarm.
    context_name: str = ""
    address_pools: Sequence[str] = ()
    encrypts: bool = True


@dataclass
class Candidate:
    """A machine that is to become a node."""

    machine: Machine
    is_manager: bool
    facts: Facts = field(default_factory=Facts)
    # The package that still has to be installed, if any.
    file: PackageFile | None = None

    @property
    def outsider(self) -> network_test.Outsider:
        return network_test.Outsider(self.facts, self.machine.destination, self.is_manager)

    def say(self, text: str) -> None:
        echo(f"{self.machine.destination}: {text}")


async def add(session: Session | None, wanted: Wanted) -> None:
    """Add the machines to the session's swarm. Without a session, the first creates a swarm. Raises ClientError."""
    async with AsyncExitStack() as stack:
        if session is not None:
            await require_admin(session, "node add")
        nodes = await _nodes(session) if session is not None else []
        machines, unreachable = await stack.enter_async_context(connected(wanted.destinations))
        _refuse(unreachable)
        candidates = [Candidate(machine, wanted.as_managers) for machine in machines]
        first, folder = candidates[0], Path(stack.enter_context(package_folder()))
        _refuse(await _gather_all_facts(candidates, _managers(nodes)))
        context = ""
        if session is None:
            first.is_manager = True
            context = ssh_destinations.name_for(
                wanted.context_name, first.facts.hostname, wanted.destinations, first.facts.is_manager
            )
            if first.facts.is_manager:
                # An earlier run has already created the swarm.
                session = await stack.enter_async_context(connect(ssh_destinations.address(first.machine.destination)))
                nodes = await _nodes(session)
                found = checks.init_obstacles([one.facts for one in candidates], nodes)
                _refuse([f"{first.machine.destination}: {text}" for text in found])
                first.say("has begun a swarm already")
                _refuse(await _gather_all_facts(candidates, _managers(nodes)))
        await check(candidates, Packages(wanted.files, session, nodes, folder), session, nodes, wanted)

        failures = await _each(candidates, install)
        ready = [one for one in candidates if one.file is None]
        if session is None:
            if first not in ready:
                fail_with(failures)
            if failed := await _each([first], lambda _: init_swarm(ready, wanted)):
                fail_with([*failures, *failed])
            session = await stack.enter_async_context(connect(ssh_destinations.address(first.machine.destination)))
        if context:
            ssh_destinations.begin(context, first.machine.destination, (await session.info()).cluster_id)
            first.say(f"commands go there from now on (context {context})")
        if not nodes:
            nodes = await _nodes(session)
            if failed := await _gather_all_facts(ready[1:], _managers(nodes)):
                fail_with([*failures, *failed])
        blocked = _blocked(ready, nodes)
        joining = _Joining(session, wanted, context or ssh_destinations.name_in_use(session))
        failures += [f"{one.machine.destination}: {checks.cannot_connect(_managers(nodes))}" for one in blocked]
        failures += await _each([one for one in ready if one not in blocked], joining.join)
        try:
            faults, closed = await network_test.check_network(session, joining.node_ids)
            closed |= await network_test.needed_ports(session, [one.outsider for one in (*blocked, *joining.unreached)])
        except ClientError as error:
            faults, closed = [f"the network between the nodes could not be tested: {error}"], set()
        fail_with([*failures, *faults, *([await network_test.rules_for(closed, machines)] if closed else [])])


async def _gather_all_facts(candidates: Sequence[Candidate], managers: Sequence[str]) -> list[str]:
    async def gather_one(candidate: Candidate) -> None:
        candidate.facts = await gather_facts(candidate.machine, managers)

    return await _each(candidates, gather_one)


def _blocked(candidates: Sequence[Candidate], nodes: Sequence[Node]) -> list[Candidate]:
    """Return the candidates that cannot join because they cannot connect to a manager's port."""
    outside = (one for one in candidates if not one.facts.node_id)
    return [one for one in outside if checks.blocked_managers(one.facts, one.is_manager, _managers(nodes))]


def _refuse(obstacles: Sequence[Lines]) -> None:
    if obstacles:
        fail_with([*obstacles, "no machine was changed"])


async def _each(candidates: Sequence[Candidate], step: Callable[[Candidate], Awaitable[None]]) -> list[str]:
    """Run a step on several machines in parallel. Return an error line for each machine where it failed."""
    slots = asyncio.Semaphore(_MAX_MACHINES_AT_ONCE)

    async def one(candidate: Candidate) -> str:
        try:
            async with slots:
                await step(candidate)
        except (MachineFailed, ClientError) as error:
            return f"{candidate.machine.destination}: {error}"
        return ""

    async with asyncio.TaskGroup() as group:
        steps = [group.create_task(one(candidate)) for candidate in candidates]
    return [line for each in steps if (line := each.result())]


async def _nodes(session: Session) -> list[Node]:
    return list((await until_answered(session, lambda: session.control.ListNodes(ListNodesRequest()))).nodes)


def _managers(nodes: Sequence[Node]) -> list[str]:
    """Return the addresses of the reachable managers, the leader's first."""
    statuses = sorted((node.manager_status for node in nodes), key=lambda status: not status.leader)
    return [one.address for one in statuses if one.address and one.reachability == ManagerStatus.REACHABILITY_REACHABLE]


async def check(
    candidates: Sequence[Candidate],
    packages: Packages,
    session: Session | None,
    nodes: Sequence[Node],
    wanted: Wanted,
) -> None:
    """Check the machines and choose a package for each. Raises CommandFailed with the obstacles of all machines."""
    managers, obstacles = _managers(nodes), list[Lines]()
    for number, candidate in enumerate(candidates):
        facts, destination = candidate.facts, candidate.machine.destination
        earlier = [(other.machine.destination, other.facts) for other in candidates[:number]]
        found = [*checks.membership_obstacles(facts, nodes), *checks.name_obstacles(facts, earlier, nodes)]
        if not found and not facts.node_id:
            found += checks.joining_obstacles(facts, candidate.is_manager, managers)
            if len(candidates) > 1 and (address := wanted.advertise_address) and address not in facts.interfaces:
                found.append(f"it has no interface {address}, which --advertise-addr must name for several machines")
            if session is None and not wanted.advertise_address:
                found += checks.version_obstacles(facts, earlier)
            found += await _choose_package(candidate, packages)
            for text in checks.warnings(facts, candidate.is_manager, managers) if not found else ():
                candidate.machine.warn(text)
        elif not found and (given := wanted.files.get(facts.architecture)) and given.package.sha256 not in facts.kept:
            candidate.machine.warn(
                f"it is a node already and keeps its flota: flota upgrade --package {shell_words(given.path)}"
            )
        obstacles += [f"{destination}: {text}" for text in found]
    if session is not None and (blocked := _blocked(candidates, nodes)):
        closed = await network_test.needed_ports(session, [one.outsider for one in blocked])
        obstacles.append(await network_test.rules_for(closed, [one.machine for one in candidates]))
    _refuse(obstacles)
    if session is not None:
        await _warn_of_subnets(session, [one for one in candidates if not one.facts.node_id], nodes)
    for candidate in candidates:
        facts = candidate.facts
        candidate.say(f"checked {facts.hostname} ({facts.system_name}, {facts.architecture})")


async def _warn_of_subnets(session: Session, candidates: Sequence[Candidate], nodes: Sequence[Node]) -> None:
    """Warn about subnets that collide with a machine's addresses or routes.

    A collision does not block the join: the swarm can renumber around a machine's ranges only after it has joined.
    """
    cluster = (await session.control.GetCluster(GetClusterRequest())).cluster
    networks = (await session.control.ListNetworks(ListNetworksRequest())).networks
    for candidate in candidates:
        for text in warnings_for_node(candidate.facts.ranges, cluster, networks, nodes):
            candidate.machine.warn(text)


async def _choose_package(candidate: Candidate, packages: Packages) -> list[str]:
    """Choose the candidate's package. Return the obstacles, if any."""
    try:
        candidate.file = await packages.for_machine(candidate.facts)
    except CommandFailed as error:
        return str(error).splitlines()
    return []


async def install(candidate: Candidate) -> None:
    """Install the chosen package, if any. Raises MachineFailed."""
    if candidate.file is None:
        return
    machine, package = candidate.machine, candidate.file.package
    path = f"{_KEPT}/{file_name(package)}"
    candidate.say(f"copying flota {package.version} ({format_size(package.size)})")
    receive = f'umask 066 && mkdir -p /var/lib/flota && umask 077 && mkdir -p {_KEPT} && cat >"$0.part"'
    await machine.run("sh", "-c", receive, path, given=candidate.file.path.read_bytes(), limit=_UPLOAD_TIMEOUT)
    candidate.say("installing")
    await machine.script("install.sh", path, package.sha256, limit=_INSTALL_TIMEOUT)
    candidate.file = None


async def init_swarm(candidates: Sequence[Candidate], wanted: Wanted) -> None:
    """Create a swarm on the first candidate, at an address that the others reach. Raises MachineFailed."""
    first = candidates[0]
    address = wanted.advertise_address or await _first_address(candidates)
    flags = [f"--default-addr-pool={pool}" for pool in wanted.address_pools]
    flags += [] if wanted.encrypts else ["--no-encrypt-networks"]
    answer = json.loads(
        await first.machine.run("flota", "swarm", "init", "--format=json", *_advertising(address), *flags)
    )
    first.facts = replace(first.facts, node_id=answer["NodeID"], is_manager=True)
    first.say(f"began a swarm at {answer['Address']}")


async def _first_address(candidates: Sequence[Candidate]) -> str:
    """Return the address for the first manager to advertise, or "" to let the daemon choose."""
    # Gather missing addresses again: installing the package has added iproute2.
    await _gather_all_facts([one for one in candidates if not one.facts.addresses], ())
    first, *others = candidates
    choice = addresses.candidates([one.facts for one in candidates])
    if len(choice) > 1 and choice[0] != first.machine.address:
        # Probe which addresses the others can reach: the IPv4 address may be in a private network.
        at_sshd = {address: f"[{address}]:{first.machine.port}" for address in choice}
        await _gather_all_facts(others, list(at_sshd.values()))
        choice.sort(key=lambda address: any((address, first.machine.port) not in one.facts.reaches for one in others))
    return "".join(choice[:1])


def _advertising(address: str) -> list[str]:
    return [f"--advertise-addr={address}"] if address else []


class _Joining:
    """Joins machines to the swarm, managers one at a time, and waits until each is ready."""

    def __init__(self, session: Session, wanted: Wanted, context: str) -> None:
        self._session, self._wanted, self._context = session, wanted, context
        self._manager_turn = asyncio.Lock()
        # The nodes that have joined, whether or not they became ready.
        self.node_ids: list[str] = []
        # New managers that the existing managers cannot connect to.
        self.unreached: list[Candidate] = []

    async def join(self, candidate: Candidate) -> None:
        """Join one machine and wait until it is ready. Raises MachineFailed, ClientError."""
        destination = candidate.machine.destination

        def describe_node(spec: NodeSpec) -> None:
            spec.annotations.labels.update({ssh_destinations.DESTINATION_LABEL: destination, **self._wanted.labels})
            if candidate.is_manager:
                spec.desired_role = NodeRole.NODE_ROLE_MANAGER

        async with self._manager_turn if candidate.is_manager else asyncio.Lock():
            node_id = candidate.facts.node_id or await self._enter(candidate)
            self.node_ids.append(node_id)
            await until_answered(self._session, lambda: change(self._session, node_id, describe_node))
            node = await self._until_ready(node_id, candidate.is_manager)
        if node.role == NodeRole.NODE_ROLE_MANAGER:
            ssh_destinations.add_manager(self._context, destination)
        role = "manager" if node.role == NodeRole.NODE_ROLE_MANAGER else "worker"
        candidate.say(f"{node.description.hostname} is a {role}, and Ready")
        if node.spec.availability != NodeAvailability.NODE_AVAILABILITY_ACTIVE:
            name = node.description.hostname
            candidate.machine.warn(
                f"it gets no new tasks until: flota node update --availability active {shell_words(name)}"
            )

    async def _enter(self, candidate: Candidate) -> str:
        session = self._session
        tokens = (await until_answered(session, lambda: session.control.GetJoinTokens(GetJoinTokensRequest()))).tokens
        managers = _managers(await _nodes(session))
        candidate.say("joining")
        join = (
            "env",
            f"{TESTED_BY_CALLER}=1",
            "flota",
            "swarm",
            "join",
            "--format=json",
            "--token-file=-",
            *_advertising(self._wanted.advertise_address),
        )
        token = tokens.manager if candidate.is_manager else tokens.worker
        try:
            printed = await candidate.machine.run(*join, *managers, given=token.encode())
        except MachineFailed as error:
            # SSH passes on only the text of the remote command's error.
            if reason_from_text(str(error)) is Reason.JOINER_UNREACHABLE:
                self.unreached.append(candidate)
            raise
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
