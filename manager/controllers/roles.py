"""Promotes and demotes nodes as their specs ask (SwarmKit's manager/role_manager.go).

Promotion: the node's role becomes manager and its certificate is to be rotated; its daemon then renews it, starts a
manager process and joins the Raft group by itself. Demotion goes the other way round: first out of the Raft group
(never below what keeps a quorum), then the role. A leader that is to be demoted first transfers leadership. A node that
is up leaves the group only when its worker knows the managers that stay: without its own manager the worker could reach
none.
"""

import asyncio
import copy
from collections.abc import Callable
from typing import Protocol

import structlog

from flota.base import conditions
from flota.base.conditions import RETRY_TTL, Code
from flota.manager.store import Store, Transaction
from flota.specs.node_names import node_name
from flota.v1.objects_pb2 import Certificate, Node
from flota.v1.types_pb2 import NodeRole, NodeState

_log = structlog.get_logger("role")
# SwarmKit's roleReconcileInterval.
_RETRY = 5.0
# Between two looks at whether a node has been told, and how long that is waited for.
_POLL_INTERVAL = 0.05
_TIMEOUT = 10.0


class Membership(Protocol):
    """What the role manager needs of Raft."""

    async def remove_member(self, node_id: str) -> None:
        """Take a node out of the group; returns when that is committed, also when it was no member.

        Raises an exception with the reason when the rest would have no quorum.
        """
        ...

    async def transfer_leadership(self) -> None:
        """Hand leadership to the member that is furthest along."""
        ...


class RoleManager:
    """A loop of the leader."""

    name = "role manager"

    def __init__(
        self,
        store: Store,
        membership: Membership,
        own_node_id: str,
        knows_managers: Callable[[str], bool] = lambda _: True,
    ) -> None:
        """`knows_managers` says whether a node's worker was told of the managers there are now."""
        self._knows_managers = knows_managers
        # Nodes that are to be demoted and do not know yet, and until when they are waited for.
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
        """Change what can be changed now; True when something is left to try again."""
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
        """Whether to wait until the node's worker knows the managers that stay; not for ever, nor for a dead node."""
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
