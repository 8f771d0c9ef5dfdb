"""ListRoutes: the front door's routes as nodes get them, and what users should know of them."""

import asyncio
from contextlib import suppress
from typing import Any

from flota.manager.clock import timestamp
from flota.manager.control.base import ControlBase
from flota.manager.controllers.acme.facts import read
from flota.manager.operations.routes import catalog_of
from flota.rpc.errors import InvalidArgument
from flota.specs.routing.resolving import resolve, route_warnings
from flota.specs.syntax.traefik import routes_of_labels
from flota.v1.control_pb2 import ListRoutesRequest, ListRoutesResponse
from flota.v1.front_door import CERTIFICATE, PURPOSE
from flota.v1.routes_pb2 import HttpRoute


class Routes(ControlBase):
    """See the module's docstring."""

    async def ListRoutes(self, request: ListRoutesRequest, context: Any) -> ListRoutesResponse:
        """Of all services that have routes."""
        store = await self._fresh()
        catalog, answer = catalog_of(store), ListRoutesResponse()
        for service in [one for one in store.services if one.spec.routes]:
            routes = resolve(service, catalog)
            warnings = route_warnings(service, routes, catalog)
            if any(route.HasField("router") for route in routes):
                warnings += routes_of_labels(service.spec).warnings
            name = service.spec.annotations.name
            answer.services.add(service_id=service.id, service_name=name, routes=map(_shown, routes), warnings=warnings)
            # The event loop carries heartbeats, too.
            await asyncio.sleep(0)
        for secret in [one for one in store.secrets if one.spec.annotations.labels.get(PURPOSE) == CERTIFICATE]:
            with suppress(InvalidArgument):
                facts = await asyncio.to_thread(read, secret.spec.data)
                name = secret.spec.annotations.name
                answer.certificates.add(secret=name, names=facts.names, expires_at=timestamp(facts.end))
        return answer


def _shown(route: HttpRoute) -> HttpRoute:
    """Without hashes of passwords, and headers, which may have tokens."""
    del route.users[:]
    route.request_headers.clear()
    for step in route.resolution.steps:
        if step.HasField("password"):
            step.password.users[:] = [user.partition(":")[0] for user in step.password.users]
        elif step.HasField("headers"):
            step.headers.request.clear()
    return route
