"""Promotes and demotes nodes to match their specs (SwarmKit's manager/role_manager.go).

Promotion sets the node's role to manager and marks its certificate for rotation. Its daemon then renews the
certificate, starts a manager process and joins the Raft group. Demotion works in reverse: the node first leaves the
Raft group, unless that would lose the quorum, and then its role changes. A leader transfers leadership before it is
demoted. A node that is up leaves the group only after its worker has received the remaining managers' addresses, since
it could otherwise reach no manager.
"""

import asyncio
import copy
from collections.abc import Callable
from typing import Protocol

import structlog

from flota.base import conditions
from flota.base.conditions import RETRY_TTL, Code
from flota.manager.store import Store, Transaction
from flota.specs.nodes.node_names import node_name
from flota.v1.objects_pb2 import Certificate, Node
from flota.v1.types_pb2 import NodeRole, NodeState

_log = structlog.get_logger("role")
# Seconds between attempts. A demotion may wait for a promoted node to become a voter, which changes no stored object.
_RETRY = 2.0
# The poll interval and timeout, in seconds, of the wait for a node to receive the list of managers.
_POLL_INTERVAL = 0.05
_TIMEOUT = 10.0


class Membership(Protocol):
    """The Raft operations that the role manager needs."""

    async def remove_member(self, node_id: str) -> None:
        """Remove a node from the Raft group, and return once that is committed. Does nothing for a non-member.

        Raises an exception with the reason if the remaining members would have no quorum.
        """
        ...

    async def transfer_leadership(self) -> None:
        """Transfer leadership to the most up-to-date member."""
        ...


class RoleManager:
    """The control loop for role changes. Runs on the leader."""

    name = "role manager"

    def __init__(
        self,
        store: Store,
        membership: Membership,
        own_node_id: str,
        knows_managers: Callable[[str], bool] = lambda _: True,
    ) -> None:
        """`knows_managers` returns whether a node's worker has received the current list of managers."""
        self._knows_managers = knows_managers
        # The deadline for each node whose demotion waits until it has the list of managers.
        self._awaited: dict[str, float] = {}
        self._store = store
        self._membership = membership
        self._own_node_id = own_node_id

    async def run(self) -> None:
        """Runs until cancelled."""
        with self._store.watch("node") as changes:
            while True:
                pending = await self._reconcile()
                try:
                    wait = _POLL_INTERVAL if self._awaited else _RETRY
                    async with asyncio.timeout(wait if pending else None):
                        await changes.next()
                        changes.drain()
                except TimeoutError:
                    continue

    async def _reconcile(self) -> bool:
        """Apply the role changes that are possible now. Return True if any must be retried."""
        pending = False
        changing = self._store.nodes.by("changes_role", True)
        demoted = {node.id for node in changing}
        self._awaited = {node_id: until for node_id, until in self._awaited.items() if node_id in demoted}
        for node in changing:
            try:
                if node.spec.desired_role == NodeRole.NODE_ROLE_WORKER:
                    if node.id == self._own_node_id:
                        _log.info("the leader is to be demoted: handing leadership on")
                        await self._membership.transfer_leadership()
                        return True
                    if self._must_await(node):
                        pending = True
                        continue
                    await self._membership.remove_member(node.id)
                await self._set_role(node.id)
            except Exception as error:  # noqa: BLE001 - tried again; the reason is for people
                _log.warning("cannot change a role yet", node_id=node.id, reason=str(error))
                subject = f"changing the role of node {node_name(node)}"
                conditions.report(Code.COMPONENT_FAILING, subject, str(error), ttl=RETRY_TTL)
                pending = True
        return pending

    def _must_await(self, node: Node) -> bool:
        """Whether to keep waiting for the node's worker to receive the list of managers.

        The wait also ends on timeout, or when the node is down.
        """
        now = asyncio.get_running_loop().time()
        until = self._awaited.setdefault(node.id, now + _TIMEOUT)
        waits = node.status.state != NodeState.NODE_STATE_DOWN and now < until and not self._knows_managers(node.id)
        if not waits:
            del self._awaited[node.id]
        return waits

    async def _set_role(self, node_id: str) -> None:
        def change(tx: Transaction) -> None:
            stored = tx.nodes.get(node_id)
            if stored is None or stored.role == stored.spec.desired_role:
                return
            changed = copy.deepcopy(stored)
            changed.role = stored.spec.desired_role
            changed.certificate.state = Certificate.STATE_ROTATE
            if changed.role == NodeRole.NODE_ROLE_WORKER:
                changed.ClearField("manager_status")
            tx.update(changed)

        await self._store.update(change)
