"""Collects the traffic that a service's tasks have denied because of its `allow_from` (`service explain`)."""

import asyncio
from collections import Counter

from flota.manager.nodecalls.calls import NodeCalls
from flota.manager.store import Store
from flota.rpc.errors import FlotaError
from flota.specs.networks.policy import enforced_allow_from, policy_warnings
from flota.specs.task_states import task_name
from flota.v1.checks_pb2 import ListRefusalsRequest, ListRefusalsResponse
from flota.v1.objects_pb2 import Service
from flota.v1.types_pb2 import TaskState

_LIST = "/flota.v1.NetworkChecks/ListRefusals"
# Seconds for all nodes to answer, and how many are asked at the same time.
_LIMIT, _AT_ONCE = 10.0, 50
_MAX_LISTED = 20


async def refusals_of(service: Service, store: Store, nodes: NodeCalls) -> ListRefusalsResponse:
    """Sum the denied traffic of all running tasks, including canaries. Warn of tasks that do not enforce the policy."""
    answer = ListRefusalsResponse(warnings=policy_warnings(service.spec, store.services, store.nodes))
    if set(enforced := enforced_allow_from(service)) != set(service.spec.allow_from):
        answer.warnings.append("the previous version's senders stay allowed until the rolling update begins")
    if not enforced:
        return answer
    # Skip debug tasks, which share their target's packet filter.
    tasks = (one for one in store.tasks.by("service", service.id) if not one.one_off.target_id)
    running = [one for one in tasks if one.status.state == TaskState.TASK_STATE_RUNNING]
    packets: Counter[tuple[str, str, int]] = Counter()
    errors: dict[str, str] = {}
    enforcing: set[str] = set()
    turns, deadline = asyncio.Semaphore(_AT_ONCE), asyncio.get_running_loop().time() + _LIMIT

    async def ask(node_id: str) -> None:
        try:
            async with asyncio.timeout_at(deadline), turns:
                found = await nodes.ask(node_id, _LIST, ListRefusalsRequest(service_id=service.id), type(answer))
        except (FlotaError, TimeoutError) as error:
            errors[node_id] = str(error) or "its node did not answer"
            return
        enforcing.update(found.enforcing_task_ids)
        for one in found.refusals:
            packets[one.sender, one.protocol, one.port] += one.packets

    await asyncio.gather(*map(ask, {task.node_id for task in running}))
    for (sender, protocol, port), count in packets.most_common(_MAX_LISTED):
        answer.refusals.add(sender=sender, protocol=protocol, port=port, packets=count)
    answer.refusals_left_out = len(packets) - len(answer.refusals)
    answer.enforcing_task_ids.extend(task.id for task in running if task.id in enforcing)
    for task in [task for task in running if task.id not in enforcing][:_MAX_LISTED]:
        why = errors.get(task.node_id, "its node has not applied the list")
        answer.warnings.append(f"task {task_name(task)} may not enforce allow_from: {why}")
    return answer
