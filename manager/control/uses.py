"""The RPC that lists the users of a secret, config, network, image or volume."""

import asyncio
from typing import Any

from flota.manager.access.permissions import is_admin
from flota.manager.control.base import ControlBase
from flota.manager.homes.placement.users import uses_on_any_node
from flota.manager.operations.in_use import NOTIFIER, uses_of, uses_of_image
from flota.manager.operations.lookup import find
from flota.rpc.auth.callers import current_caller
from flota.rpc.errors import InvalidArgument
from flota.v1.control_pb2 import ListUsesRequest, ListUsesResponse


class Uses(ControlBase):
    """Implements ListUses with the store's index of references, and for volumes with the rule of `volume rm`."""

    async def ListUses(self, request: ListUsesRequest, context: Any) -> ListUsesResponse:
        """Raises NotFound, InvalidArgument."""
        tx = (await self._fresh()).trial()
        if request.kind == "volume":
            # Stored messages never change, so a thread may read them.
            pairs = await asyncio.to_thread(uses_on_any_node, set(request.references), [*tx.services], [*tx.nodes])
            return ListUsesResponse(
                uses=[ListUsesResponse.Use(kind="service", name=service, volume=volume) for volume, service in pairs]
            )
        views: dict[str, Any] = {"secret": tx.secrets, "config": tx.configs, "network": tx.networks}
        if request.kind == "image":
            uses = uses_of_image(tx, request.references)
        elif request.kind not in views:
            raise InvalidArgument.of("kind", request.kind, "allowed are secret, config, network, image and volume")
        elif len(request.references) != 1:
            raise InvalidArgument.of("number of references", len(request.references), f"one {request.kind} is needed")
        else:
            uses = uses_of(tx, find(views[request.kind], request.kind, request.references[0]))
        # Only admins may list notifiers. Every role may list the other kinds.
        hidden = "" if is_admin(current_caller()) else NOTIFIER
        shown = dict.fromkeys((use.kind, "" if use.kind == hidden else use.name) for use in uses)
        return ListUsesResponse(uses=[ListUsesResponse.Use(kind=kind, name=name) for kind, name in shown])
