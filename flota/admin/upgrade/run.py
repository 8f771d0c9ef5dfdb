"""Executes an upgrade plan (upgrade/plan.py) on a real swarm, and prints its progress.

The connected manager is upgraded too; calls fail meanwhile, and the command waits.
"""

import asyncio
from collections.abc import Callable, Mapping
from dataclasses import replace
from typing import Protocol

import grpc
import grpc.aio

from flota.admin.upgrade.plan import Do, Snapshot, UpgradePlan, name_of
from flota.client.session import failure_of, unreachable
from flota.terminal.failures import CommandFailed
from flota.terminal.output.screen import echo
from flota.v1.control_pb2 import (
    GetClusterRequest,
    ListNodesRequest,
    ListServicesRequest,
    ListServiceStatusesRequest,
)
from flota.v1.objects_pb2 import Node
from flota.v1.upgrades_pb2 import BeginUpgradeRequest, CheckReleasesRequest, NodeRelease
lazy from flota.terminal.session import Session

# Timeout in seconds for a snapshot of the swarm; a slower one counts as a failure.
_POLL_TIMEOUT = 20.0
_PAUSE = 1.0


class Stopped(CommandFailed):
    """A node did not recover from its upgrade. The remaining nodes were not upgraded."""

    def __init__(self, node: Node, why: str) -> None:
        super().__init__(f"stopped at node {name_of(node)}: {why}")
        self.node = node


class Swarm(Protocol):
    """The interface to the swarm to upgrade."""

    async def poll(self, node_id: str) -> Snapshot:
        """A snapshot of the swarm, with the release of the given node, if any. Never fails."""
        ...

    async def begin(self, node: Node, version: str) -> str:
        """Tell the node to install a release. Return the error if it is unreachable, else "". Raises Stopped."""
        ...


class RealSwarm:
    """The swarm that a session is connected to."""

    def __init__(self, session: Session) -> None:
        self._session = session
        self._names: dict[str, str] = {}
        self._autolock = False

    async def survey(self, offers: bool) -> Snapshot:
        """Return a snapshot with all nodes' releases, including apt's candidates if `offers`. Raises AioRpcError."""
        answer = await self._session.control.GetCluster(GetClusterRequest())
        self._autolock = answer.cluster.spec.encryption.auto_lock_managers
        request = CheckReleasesRequest(offers=offers)
        releases = {release.node_id: release async for release in self._session.upgrades.CheckReleases(request)}
        return replace(await self._snapshot(releases), feature_level=answer.cluster.feature_level)

    async def poll(self, node_id: str) -> Snapshot:
        try:
            async with asyncio.timeout(_POLL_TIMEOUT):
                releases: dict[str, NodeRelease] = {}
                if node_id:
                    request = CheckReleasesRequest(node_ids=[node_id])
                    async for release in self._session.upgrades.CheckReleases(request):
                        releases[node_id] = release
                return await self._snapshot(releases)
        except TimeoutError:
            return Snapshot(error=f"the managers have not answered for {_POLL_TIMEOUT:.0f} s")
        except grpc.aio.AioRpcError as error:
            is_away = error.code() == grpc.StatusCode.UNAVAILABLE and not self._session.remote
            if is_away and unreachable(self._session.host, error.details() or "") is not None:
                return Snapshot(error="the daemon of this machine has not started again yet")
            return Snapshot(error=str(failure_of(error, self._session.host)))

    async def _snapshot(self, releases: Mapping[str, NodeRelease]) -> Snapshot:
        control = self._session.control
        nodes = await control.ListNodes(ListNodesRequest())
        statuses = (await control.ListServiceStatuses(ListServiceStatusesRequest())).statuses
        if any(status.service_id not in self._names for status in statuses):
            services = (await control.ListServices(ListServicesRequest())).services
            self._names = {service.id: service.spec.annotations.name for service in services}
        return Snapshot(
            nodes=list(nodes.nodes),
            releases=releases,
            services={
                self._names.get(status.service_id, status.service_id): (status.running_tasks, status.desired_tasks)
                for status in statuses
            },
            autolock=self._autolock,
        )

    async def begin(self, node: Node, version: str) -> str:
        try:
            await self._session.upgrades.BeginUpgrade(BeginUpgradeRequest(node_id=node.id, version=version))
        except grpc.aio.AioRpcError as error:
            failure = failure_of(error, self._session.host)
            if error.code() != grpc.StatusCode.UNAVAILABLE:
                raise Stopped(node, error.details() or str(failure)) from None
            return str(failure)
        return ""


async def carry_out(plan: UpgradePlan, swarm: Swarm, say: Callable[[str], None] = echo) -> None:
    """Upgrade node after node. Raises Stopped at the first that does not recover in time."""
    clock = asyncio.get_running_loop().time
    began, last_printed = clock(), ""

    def tell(node: Node, text: str) -> None:
        nonlocal last_printed
        if (line := f"{name_of(node)}: {text}") != last_printed:
            last_printed = line
            say(line)

    while True:
        step = plan.step(await swarm.poll(plan.current), clock())
        match step.do:
            case Do.DONE:
                return
            case Do.STOP:
                raise Stopped(step.node, step.why)
            case Do.NEXT:
                tell(step.node, f"runs {plan.target}, and all is well (after {clock() - began:.0f} s)")
                began = clock()
            case Do.BEGIN:
                tell(step.node, f"gets {plan.target}")
                if why := await swarm.begin(step.node, plan.target):
                    plan.not_begun(why)
                    await asyncio.sleep(_PAUSE)
                else:
                    plan.begun(clock())
            case Do.WAIT:
                tell(step.node, step.why)
                await asyncio.sleep(_PAUSE)
