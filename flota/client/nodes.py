"""Changes nodes. The findings of a change go to `warn`, or else to that of the session."""

from __future__ import annotations

from collections.abc import Callable
from typing import TYPE_CHECKING

from flota.client import lookup
from flota.client.retry import retry_on_conflict

if TYPE_CHECKING:
    from flota.client.session import Session
    from flota.v1.specs_pb2 import NodeSpec


async def change(
    session: Session, wanted: str, apply: Callable[[NodeSpec], None], warn: Callable[[str], None] | None = None
) -> bool:
    """Update a node's spec; False when `apply` changed nothing."""
    from flota.client.findings import report
    from flota.v1.control_pb2 import UpdateNodeRequest
    from flota.v1.specs_pb2 import NodeSpec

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
    from flota.client.findings import report
    from flota.v1.control_pb2 import RemoveNodeRequest

    with session.typed_errors():
        response = await session.control.RemoveNode(RemoveNodeRequest(node_id=node_id, force=force))
    report(response, warn or session.warn)
