"""Changes nodes."""

from __future__ import annotations

from collections.abc import Callable
from typing import TYPE_CHECKING

from flota.client import lookup
from flota.client.retry import retry_on_conflict

if TYPE_CHECKING:
    from flota.client.session import Session
    from flota.v1.specs_pb2 import NodeSpec


async def change(session: Session, wanted: str, apply: Callable[[NodeSpec], None]) -> bool:
    """Update a node's spec; False when `apply` changed nothing."""
    from flota.v1.control_pb2 import UpdateNodeRequest
    from flota.v1.specs_pb2 import NodeSpec

    async def once() -> bool:
        found = await lookup.node(session, wanted)
        before = NodeSpec.FromString(found.spec.SerializeToString())
        apply(found.spec)
        if found.spec == before:
            return False
        request = UpdateNodeRequest(node_id=found.id, version=found.meta.version, spec=found.spec)
        await session.control.UpdateNode(request)
        return True

    with session.typed_errors():
        return await retry_on_conflict(once)
