"""Asks nodes whether the sources of new bind mounts exist, so that a deploy can warn before it changes anything."""

import asyncio
from collections.abc import Awaitable, Callable, Mapping
from contextlib import suppress
from itertools import islice

from flota.manager.store import ReadTables
from flota.manager.volumes.forecast import Changes, listed
from flota.rpc.errors import FailedPrecondition, FlotaError
from flota.specs.constraints import service_fits
from flota.specs.volumes.missing_source import remedy
from flota.v1.objects_pb2 import Node, Task
from flota.v1.specs_pb2 import ServiceSpec
from flota.v1.types_pb2 import Mount, NodeState

# Raises FailedPrecondition if the node lacks a path that the task needs, and another FlotaError if it cannot tell.
CheckTask = Callable[[Node, Task], Awaitable[None]]
# The total timeout for all checks, in seconds. If an unchecked source is missing, its task reports that later.
_TIMEOUT = 2.0
_MAX_NODES = 32


async def missing(
    changes: Changes, before: Mapping[str, ServiceSpec], tables: ReadTables, check: CheckTask
) -> list[str]:
    """Describe each new bind source that is missing on a node where its service may run."""
    warnings = []
    with suppress(TimeoutError):
        async with asyncio.timeout(_TIMEOUT):
            for spec in filter(None, changes.values()):
                name = spec.annotations.name
                for source in sorted(_required(spec) - _required(before.get(name, ServiceSpec()))):
                    if nodes := await _nodes_without(source, spec, tables, check):
                        warnings.append(
                            f"service {name}: its tasks cannot start on {listed(nodes)}, where the bind source "
                            f"{source} does not exist ({remedy(source)})"
                        )
    return warnings


def _required(spec: ServiceSpec) -> set[str]:
    binds = (one for one in spec.task.container.mounts if one.type == Mount.TYPE_BIND)
    return {one.source for one in binds if not one.bind_create_source and "{{" not in one.source}


async def _nodes_without(source: str, spec: ServiceSpec, tables: ReadTables, check: CheckTask) -> list[Node]:
    task = Task()
    task.spec.container.mounts.add(type=Mount.TYPE_BIND, source=source, target="/source")

    async def lacks(node: Node) -> bool:
        try:
            await check(node, task)
        except FlotaError as error:
            return isinstance(error, FailedPrecondition)
        return False

    ready = (node for node in tables.nodes if node.status.state == NodeState.NODE_STATE_READY)
    nodes = list(islice((node for node in ready if service_fits(spec, node)), _MAX_NODES))
    answers = await asyncio.gather(*map(lacks, nodes))
    return [node for node, is_missing in zip(nodes, answers, strict=True) if is_missing]
