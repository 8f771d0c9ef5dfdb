"""Creates the missing folders of a project, after the deploy's trial has passed, and records their homes."""

import copy
from collections import defaultdict
from collections.abc import Iterator

from flota.manager.homes.placement import bind_homes
from flota.manager.operations import Operation
from flota.manager.store import Transaction
from flota.rpc.errors import FailedPrecondition, FlotaError
from flota.specs.findings import Finding, Severity
from flota.specs.nodes.node_names import node_name
from flota.stacks.model import Stack
from flota.v1.objects_pb2 import BindHome
from flota.v1.types_pb2 import Mount


async def create(op: Operation, stack: Stack) -> None:
    """Have the nodes create the folders. Raises FailedPrecondition."""
    paths = defaultdict(list)
    for path, node in stack.new_folders.items():
        paths[node.id].append(path)
    for of_node in paths.values():
        node = stack.new_folders[of_node[0]]
        assert op.create_folders is not None, "a leader that asks nodes can also call them"
        try:
            await op.create_folders(node, of_node)
        except FlotaError as error:
            raise FailedPrecondition(f"node {node_name(node)}: {error}; stack {stack.name} was not deployed") from None


def homes(stack: Stack) -> Iterator[BindHome]:
    """Yield a home for each service that mounts a new folder. A later deploy then knows that the folder has existed."""
    for spec in stack.services if stack.new_folders else ():
        sources = {mount.source for mount in spec.task.container.mounts if mount.type == Mount.TYPE_BIND}
        for path in sources.intersection(stack.new_folders):
            yield bind_homes.home_on(stack.new_folders[path], spec.annotations.name, path)


def record(tx: Transaction, new: list[BindHome]) -> None:
    """Store the homes that do not exist yet."""
    for home in new:
        if tx.bind_homes.get(home.id) is None:
            tx.create(copy.deepcopy(home))


def notes(stack: Stack) -> Iterator[Finding]:
    """Name the folders in the plan and in the deploy's output."""
    for path, node in stack.new_folders.items():
        summary = f"the deploy creates these folders on {node_name(node)}"
        yield Finding(
            f"the deploy creates the folder {path} on {node_name(node)}", Severity.NOTE, summary=summary, item=path
        )
