"""Changes nodes. The findings of a change go to `warn`, or else to that of the session."""

from collections.abc import Callable, Collection

from flota.client import lookup
from flota.client.retry import retry_on_conflict
lazy from flota.client.findings import findings_of, report
lazy from flota.client.session import Session
lazy from flota.specs.findings import Finding
lazy from flota.specs.nodes.manager_count import count_risk
lazy from flota.v1.control_pb2 import CheckNodeChangeRequest, RemoveNodeRequest, UpdateNodeRequest
lazy from flota.v1.objects_pb2 import Node
lazy from flota.v1.specs_pb2 import NodeSpec
lazy from flota.v1.types_pb2 import NodeRole


async def change(
    session: Session, wanted: str, apply: Callable[[NodeSpec], None], warn: Callable[[str], None] | None = None
) -> bool:
    """Update a node's spec; False when `apply` changed nothing."""

    async def once() -> bool:
        found = await lookup.node(session, wanted)
        before = NodeSpec.FromString(found.spec.SerializeToString())
        apply(found.spec)
        if found.spec == before:
            return False
        request = UpdateNodeRequest(node_id=found.id, version=found.meta.version, spec=found.spec)
        report(await session.control.UpdateNode(request), warn or session.warn)
        return True

    with session.typed_errors():
        return await retry_on_conflict(once)


async def remove(
    session: Session, node_id: str, force: bool = False, warn: Callable[[str], None] | None = None
) -> None:
    """Remove a node that is down, or with `force` any worker."""
    with session.typed_errors():
        response = await session.control.RemoveNode(RemoveNodeRequest(node_id=node_id, force=force))
    report(response, warn or session.warn)


async def check(session: Session, node_id: str, spec: NodeSpec | None) -> list[Finding]:
    """Return the findings of a new spec, or with None of the node's removal. Raises the error of that change."""
    return findings_of(await session.control.CheckNodeChange(CheckNodeChangeRequest(node_id=node_id, spec=spec)))


def role_findings(
    nodes: Collection[Node], promoted: Collection[str] = (), demoted: Collection[str] = ()
) -> list[Finding]:
    """Return the risk of the number of managers, once the nodes with these ids have changed their roles."""
    managers = {node.id for node in nodes if node.spec.desired_role == NodeRole.NODE_ROLE_MANAGER}
    risk = count_risk(len(managers.union(promoted).difference(demoted)), len(nodes))
    return [Finding(f"this leaves the swarm with {risk}", remedy="run three or five managers")] if risk else []
