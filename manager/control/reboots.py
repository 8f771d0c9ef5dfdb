"""Rolling reboots: queue nodes, cancel, and plan a reboot or a drain. controllers/reboots/ does the work."""

from typing import Any

from flota.manager.control.base import ControlBase
from flota.manager.controllers.reboots import queue
from flota.manager.findings import nodes as node_findings
from flota.manager.findings.reboots import checks
from flota.manager.findings.reboots.plan import plan_drain, plan_reboot
from flota.manager.operations.lookup import find
from flota.manager.store import Transaction
from flota.rpc.errors import FailedPrecondition, InvalidArgument
from flota.specs.findings import to_message
from flota.specs.messages.command_lines import shell_words
from flota.specs.nodes.node_names import node_name
from flota.specs.nodes.reboots import DEFAULT_TIMEOUT, is_expected_back, is_pending
from flota.specs.recovery import is_isolated
from flota.v1.objects_pb2 import Node
from flota.v1.reboots_pb2 import (
    CancelRebootsRequest,
    CancelRebootsResponse,
    MaintenancePlan,
    NodeReboot,
    PlanMaintenanceRequest,
    RebootNodesRequest,
    RebootNodesResponse,
)
from flota.v1.types_pb2 import NodeState

_MAX_TIMEOUT = 24 * 3600


class RebootCalls(ControlBase):
    """The reboot RPCs."""

    def reboot_facts(self) -> checks.Facts:
        """Return the inputs of the reboot checks that are not in the store."""
        return checks.Facts(self._members(), self._open_calls)

    async def PlanMaintenance(self, request: PlanMaintenanceRequest, context: Any) -> MaintenancePlan:
        """Return the effects that a reboot or a drain would have now. Raises NotFound."""
        store = await self._fresh()
        node = find(store.nodes, "node", request.node_id)
        if request.drain:
            plan = await plan_drain(store, self._clock, node, self.reboot_facts())
            findings = await node_findings.of_drain(store, node, plan, self._operations.check_task)
        else:
            plan = await plan_reboot(store, self._clock, node, self.reboot_facts(), unattended=False)
            plan.refusal = self._why_stopped(store.trial(), {node.id}) or plan.refusal
            findings = await node_findings.of_reboot(store, node, plan)
        plan.findings.CopyFrom(to_message(findings))
        return plan

    async def RebootNodes(self, request: RebootNodesRequest, context: Any) -> RebootNodesResponse:
        """Queue nodes for reboot, or none if any is refused. Raises InvalidArgument, NotFound, FailedPrecondition."""
        timeout = request.timeout.seconds if request.HasField("timeout") else DEFAULT_TIMEOUT
        if not 1 <= timeout <= _MAX_TIMEOUT:
            raise InvalidArgument.of("timeout", f"{timeout}s", "allowed is 1s to 24h")
        if not request.node_ids:
            raise InvalidArgument("the request names no node")
        store = await self._fresh()
        ids = list(dict.fromkeys(find(store.nodes, "node", wanted).id for wanted in request.node_ids))
        if why := self._why_stopped(store.trial(), set(ids)):
            raise FailedPrecondition(why)
        for node in () if request.skip_refused else filter(None, map(store.nodes.get, ids)):
            if not is_pending(node):
                plan = await plan_reboot(store, self._clock, node, self.reboot_facts(), unattended=False)
                if plan.refusal:
                    raise FailedPrecondition(f"node {node_name(node)} cannot be rebooted: {plan.refusal}")
        entry = NodeReboot(request=store.index + 1)
        entry.timeout.seconds = timeout
        answer = RebootNodesResponse()

        def change(tx: Transaction) -> dict[str, int]:
            start = len(answer.requests)
            some = queue.first_batch(find(tx.nodes, "node", id) for id in ids[start:])
            if why := self._why_stopped(tx, set(ids)):
                raise FailedPrecondition(why)
            queue.enqueue(tx, enumerate(some, start), entry, self._clock.now())
            return {node.id: find(tx.nodes, "node", node.id).reboot.request for node in some}

        while len(answer.requests) < len(ids):
            answer.requests.update(await self._commit(change))
        return answer

    def _why_stopped(self, tx: Transaction, node_ids: set[str]) -> str:
        """Return why the queue currently refuses these nodes, or an empty string if it accepts them."""
        if tx.cluster is not None and is_isolated(tx.cluster):
            return "no node is rebooted during a recovery or a drill"
        for failed in tx.nodes.by("reboot", NodeReboot.PHASE_FAILED):
            if failed.id not in node_ids or failed.status.state == NodeState.NODE_STATE_DOWN:
                name = node_name(failed)
                return (
                    f"the reboot of {name} has failed ({failed.reboot.message}): bring it back, remove it, or run "
                    f"flota node reboot --cancel {shell_words(name)}"
                )
        return ""

    async def CancelReboots(self, request: CancelRebootsRequest, context: Any) -> CancelRebootsResponse:
        """Take nodes out of the queue. Raises NotFound, FailedPrecondition (it is not queued, or is rebooting)."""
        answer = CancelRebootsResponse()

        def named(tx: Transaction) -> list[Node]:
            nodes = {node.id: node for node in (find(tx.nodes, "node", wanted) for wanted in request.node_ids)}
            return cancel(tx, list(nodes.values()))

        def some(tx: Transaction) -> list[Node]:
            # Cancel the node in progress last. Otherwise a waiting node could start its reboot between two batches.
            nodes = [*queue.waiting(tx), *filter(None, [queue.current(tx)])]
            return cancel(tx, queue.first_batch(node for node in nodes if not is_expected_back(node)))

        def cancel(tx: Transaction, nodes: list[Node]) -> list[Node]:
            for node in nodes:
                queue.cancel(tx, node, self._clock.now())
            return nodes

        if request.node_ids:
            answer.cancelled.extend(map(node_name, await self._commit(named)))
            return answer
        while nodes := await self._commit(some):
            answer.cancelled.extend(map(node_name, nodes))
        if (current := queue.current(self._store)) is not None:
            answer.continuing = node_name(current)
        return answer
