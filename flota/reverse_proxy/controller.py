"""The node's reverse proxy controller, which runs in the worker.

`apply` updates the model (pure). The reconcile loop renders the model as a configuration (pure) and applies that to
HAProxy. HAProxy runs while any service has a route. The managers decide which tasks are ready.
"""

import asyncio
from collections.abc import Callable, Iterable, Sequence
from contextlib import suppress
from dataclasses import replace
from pathlib import Path
from typing import Protocol

import structlog

from flota.base.processes.port_holders import holder
from flota.base.wall_time import wall_time
from flota.reverse_proxy.access_log import AccessLog
from flota.reverse_proxy.admin import HAProxyError
from flota.reverse_proxy.certificates import last_change
from flota.reverse_proxy.configuration import Configuration, configuration, with_other_tasks
from flota.reverse_proxy.dashboard_relay import Relay
from flota.reverse_proxy.failing_routes import watch_routes
from flota.reverse_proxy.haproxy import MISSING, Proxy, installed, owner, refusal
from flota.reverse_proxy.metrics import ProxyMetrics, statistics
from flota.reverse_proxy.model import Model, State, Target
from flota.reverse_proxy.rejected_config import Faults
from flota.reverse_proxy.self_check import check_proxy
from flota.reverse_proxy.sleeping import Sleepers
from flota.reverse_proxy.spare_backends import Spares
from flota.reverse_proxy.traffic import Traffic
from flota.reverse_proxy.wake_probe import Probes
from flota.specs.routing.reverse_proxy import DASHBOARD, PORTS
from flota.v1.dispatcher_pb2 import AssignmentChange

_log = structlog.get_logger("door")
# Seconds between checks of the process, and before a retry.
_CHECK_SECONDS = 1.0
# Seconds between checks whether HAProxy has been installed, while there is no route.
_INSTALL_CHECK_SECONDS = 10.0


class IngressNamespace(Protocol):
    """The ingress network's namespace, where HAProxy runs: its inode, and the IP versions by which it is reached."""

    @property
    def inode(self) -> int: ...
    @property
    def versions(self) -> tuple[int, ...]: ...


class NodeNetwork(Protocol):
    """The part of the node's networking (overlay) that the reverse proxy uses."""

    def is_free(self, port: int) -> bool:
        """Whether no other program on the node listens on the port."""
        ...

    def lost_tasks(self) -> frozenset[str]:
        """The ids of the withdrawn tasks that have stopped answering."""
        ...

    def keep_forwarding(self, ports: Iterable[int]) -> None:
        """Keep forwarding the ports that the previous worker process forwarded, until `forward_ports` is called."""
        ...

    async def forward_ports(self, ports: Iterable[int]) -> IngressNamespace | None:
        """Forward these ports of the node to the ingress network's namespace; None while there is no such namespace."""
        ...

    async def inside[T](self, function: Callable[[], T]) -> T:
        """Run `function` on a thread in the ingress network's namespace."""
        ...


class ReverseProxy:
    """Keeps HAProxy in line with the node's assignments. There is one instance per cluster membership."""

    def __init__(
        self,
        directory: Path,
        network: NodeNetwork,
        on_change: Callable[[], None] = lambda: None,
        logs: Path | None = None,
        identity: Path = Path(),
        managers: Callable[[], Sequence[str]] = list,
    ) -> None:
        """`on_change` is called when the `problem` attribute changes. `logs` is the location of the access logs.

        `identity` and `managers` are for the dashboard's route (dashboard_relay.py).
        """
        self._network = network
        self._on_change = on_change
        self._model = Model()
        self.access_log = AccessLog(logs or directory)
        # Services with an access log → the backends of their routes.
        self.logged: dict[str, set[str]] = {}
        self._log_is_clear = False
        self.on_logs_change: Callable[[], None] = lambda: None
        self._proxy = Proxy(directory, network.inside, self.access_log)
        self._wake = asyncio.Event()
        # Tracks the requests of services that scale to zero.
        self.sleepers = Sleepers(directory / "admin", network.inside, lambda: self._proxy.pid)
        self.traffic = Traffic(directory / "admin", lambda: self._proxy.pid)
        self._relay = Relay(network.inside, identity, managers)
        self._probes = Probes(network.inside, self._wake.set)
        self._faults = Faults()
        self._spares = Spares(directory / "spares")
        # The items that are omitted because HAProxy rejects them (NodeDescription.door_faults).
        self.faults: dict[str, str] = {}
        # `_state` caches the model's state, and `_made` caches the last configuration with its inputs. Most iterations
        # can reuse both, because they only check that HAProxy is running.
        self._state: State | None = None
        self._made: tuple[tuple[State, tuple[int, ...]], Configuration] | None = None
        self._has_complete_set = False
        self._is_open = False
        # The forwarded ports. A port on which another program of the node listens is not forwarded.
        self._ports: set[int] = set()
        # The forwarded ports on which HAProxy answered after the last iteration.
        self.served_ports: list[int] = []
        # HAProxy's backend → its route's host and path.
        self._routes: dict[str, str] = {}
        self._iterations = 0
        self._reconciling = False
        self._iteration_ended = asyncio.Condition()
        # A user-facing reason why this node cannot serve requests, set even while there is no route.
        self.problem = "" if installed() else MISSING
        self._logged = ""
        self._has_routes = False

    def restore(self) -> None:
        """Keep an earlier worker's HAProxy reachable until `run` adopts or replaces it."""
        with suppress(OSError, ValueError):
            self._ports = set(map(int, self._ports_file.read_text().split()))
            self._is_open = True
            self._network.keep_forwarding(self._ports)

    @property
    def _ports_file(self) -> Path:
        return self._proxy.directory / "ports"

    def apply(self, changes: Iterable[AssignmentChange], complete: bool) -> None:
        """Apply the changes to routes, peers and certificates, and ignore other kinds of assignment.

        If `complete` is true, the changes replace the whole current state.
        """
        self._has_complete_set |= complete
        if self._model.apply(changes, complete):
            self._state = None
            self._wake.set()

    async def applied(self) -> None:
        """Wait until HAProxy has applied the changes from `apply`, or the attempt has failed."""
        if not self._wake.is_set() and not self._reconciling:
            return
        wanted = self._iterations + self._reconciling + self._wake.is_set()
        async with self._iteration_ended:
            await self._iteration_ended.wait_for(lambda: self._iterations >= wanted)

    async def retry(self) -> None:
        """Make another attempt now if the last one has failed, and wait for it."""
        if self.problem and self._has_routes:
            self._wake.set()
            await self.applied()

    async def run(self) -> None:
        """Run until cancelled. HAProxy keeps running afterwards."""
        try:
            await self._reconcile_always()
        finally:
            self.sleepers.close()
            self._probes.close()
            self._relay.close()

    async def check_proxy(self) -> None:
        """Report an HAProxy that runs but does not answer. Runs until cancelled."""
        await check_proxy(self._network.inside, self._proxy.directory / "admin", self._serving_process)

    async def check_routes(self) -> None:
        """Report routes whose requests mostly fail. Runs until cancelled."""
        await watch_routes(self._proxy.directory / "admin", self._serving_process, self._served_targets)

    def _served_targets(self) -> Sequence[Target]:
        if self._made is None:
            return ()
        (state, _), _ = self._made
        return state.targets

    def _serving_process(self) -> int:
        return self._proxy.pid if self._has_routes and self._proxy.pid and not self.problem else 0

    async def _reconcile_always(self) -> None:
        while True:
            with suppress(TimeoutError):
                async with asyncio.timeout(
                    _CHECK_SECONDS if self._is_open else _INSTALL_CHECK_SECONDS if self.problem else None
                ):
                    await self._wake.wait()
            self._reconciling = True
            self._wake.clear()
            problem = "" if self._has_complete_set else self.problem
            try:
                await self._reconcile()
                self.served_ports = sorted(self._ports)
                problem = problem or self._taken_port()
            except (HAProxyError, OSError) as error:
                self.served_ports = []
                problem = str(error)
            finally:
                self._reconciling = False
                self._iterations += 1
                async with self._iteration_ended:
                    self._iteration_ended.notify_all()
            self._report(problem)

    @property
    def metrics(self) -> ProxyMetrics:
        """The Prometheus collector of the routes' metrics."""
        return ProxyMetrics(lambda: statistics(self._proxy.directory / "admin"), lambda: self._routes)

    async def _reconcile(self) -> None:
        # Leave the previous worker's HAProxy unchanged until the first full assignment arrives from the managers.
        if not self._has_complete_set:
            return
        state = self._state = self._state or self._spares.assign(self._model.state())
        self._has_routes = bool(state.targets)
        self.traffic.take(state.targets)
        await self._maintain_log(state)
        if not state.targets:
            await self.sleepers.take((), 0)
            self._relay.close()
            self._probes.watch(())
            self._set_faults({})
            if self._is_open:
                await self._network.forward_ports(())
                await self._proxy.end()
                self._is_open = False
                self._ports.clear()
            if installed() is None:
                raise HAProxyError(MISSING)
            return
        # A running HAProxy keeps serving after its binary is removed, so it still needs task changes.
        if installed() is None and not self._is_open:
            raise HAProxyError(MISSING)
        self._is_open = True
        self._routes = {one.backend: one.place for one in state.targets}
        self._ports |= {port for port in PORTS if port not in self._ports and self._network.is_free(port)}
        place = await self._network.forward_ports(self._ports)
        if place is None:
            raise HAProxyError("the ingress network has not arrived on this node yet")
        await self.sleepers.take(state.targets, place.inode)
        dashboard = next((one.route.port for one in state.targets if one.service_id == DASHBOARD), 0)
        await self._relay.take(dashboard, place.inode)
        self._probes.watch(place for target in state.targets if target.sleep_after for place in target.endpoints)
        state = replace(state, targets=tuple(map(self._only_listening, state.targets)))
        state = replace(state, time=last_change(state.certificates, wall_time()))
        try:
            await self._serve(state, place)
        except HAProxyError:
            if not await self._faults.search(self._faults.without(state), self._refusal):
                raise
            await self._serve(state, place)
        self._ports_file.write_text(" ".join(map(str, sorted(self._ports))))
        await self._proxy.end_connections(self._network.lost_tasks())
        await self._proxy.remove_idle()

    def _taken_port(self) -> str:
        """Describe a port that routes need and another program has; empty if there is none."""
        for port in PORTS if self._has_routes else ():
            if port not in self._ports:
                program = holder(port) or "another program"
                return f"port {port} of the node belongs to {program}: stop it, or publish the service otherwise"
        return ""

    async def _serve(self, state: State, place: IngressNamespace) -> None:
        """Run HAProxy with the state, omitting the items that it is known to reject. Raises HAProxyError, OSError."""
        source = self._faults.without(state), place.versions
        self._set_faults(self._faults.found | ({DASHBOARD: "no manager serves it"} if self._relay.is_cut_off else {}))
        if self._made is None or self._made[0] != source:
            self._made = source, self._configure(*source)
        wanted = self._made[1]
        await self._proxy.restore(wanted)
        if self._proxy.alive and not self._proxy.is_in(place.inode):
            await self._proxy.end()
            self._spares.save()
        await self._proxy.apply(wanted)

    def _configure(self, state: State, versions: tuple[int, ...]) -> Configuration:
        """Return the configuration for `state`, reusing the last one if only tasks changed. Raises HAProxyError."""
        if self._made is not None:
            (before, former_versions), made = self._made
            if former_versions == versions and (updated := with_other_tasks(made, before, state)):
                return updated
        self._spares.save()
        return _configuration(state, self._proxy.directory, versions)

    async def _refusal(self, state: State) -> str:
        directory = self._proxy.directory / "check"
        try:
            return await refusal(_configuration(state, directory, (4,)), directory)
        except HAProxyError as error:
            return str(error)

    def _set_faults(self, faults: dict[str, str]) -> None:
        if faults != self.faults:
            for what in faults.keys() - self.faults.keys():
                _log.warning("the reverse proxy omits a faulty item", what=what, reason=faults[what])
            self.faults = faults
            self._on_change()

    def _only_listening(self, target: Target) -> Target:
        """Keep only the listening tasks of a scale-to-zero service, so that requests wait until a task listens."""
        if not target.sleep_after:
            return target
        listening = {place.task_id for place in target.endpoints & self._probes.listening}
        return replace(target, tasks={task_id: at for task_id, at in target.tasks.items() if task_id in listening})

    async def _maintain_log(self, state: State) -> None:
        logged: dict[str, set[str]] = {}
        for one in state.targets:
            if not one.is_simple and one.route.access_log:
                logged.setdefault(one.service_id, set()).add(one.backend)
        if logged != self.logged:
            self.logged = logged
            self.on_logs_change()
        # Requests are answered even if the log fails.
        with suppress(OSError):
            if not logged and not self._log_is_clear:
                await asyncio.to_thread(self.access_log.clear)
        self._log_is_clear = not logged

    def _report(self, problem: str) -> None:
        if problem != self.problem:
            self.problem = problem
            self._on_change()
        # Log the problem only if there is a route. Managers report it when a route is created.
        logged = problem if self._has_routes else ""
        if logged != self._logged:
            self._logged = logged
            (_log.warning if logged else _log.info)("reverse proxy", trouble=logged)


def _configuration(state: State, directory: Path, versions: tuple[int, ...]) -> Configuration:
    """Build a configuration. Raises HAProxyError, also for an invalid value from managers of another release."""
    try:
        return configuration(state, directory, owner(), versions)
    except ValueError as error:
        raise HAProxyError(f"no configuration for haproxy: {error}") from None
