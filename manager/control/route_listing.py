"""ListRoutes: the reverse proxy's routes as nodes receive them, with warnings and certificates."""

import asyncio
from typing import Any

from flota.manager.clock import timestamp
from flota.manager.control.base import ControlBase
from flota.manager.controllers.acme.expiry import listed
from flota.manager.operations.routes import catalog_of
from flota.specs.constraints import node_fits
from flota.specs.dashboard import as_service
from flota.specs.routing.earlier_releases import outdated_nodes
from flota.specs.routing.resolving import label_warnings, resolve, route_warnings
from flota.specs.syntax.traefik import traefik_labels
from flota.v1.control_pb2 import ListRoutesRequest, ListRoutesResponse
from flota.v1.routes_pb2 import HttpRoute


class Routes(ControlBase):
    """The route listing RPC."""

    async def ListRoutes(self, request: ListRoutesRequest, context: Any) -> ListRoutesResponse:
        """List the routes of every service that has routes or Traefik labels, even if the labels produce no route."""
        store = await self._fresh()
        catalog, answer = catalog_of(store), ListRoutesResponse()
        constraints = store.cluster.spec.front_door_constraints if store.cluster is not None else ()
        proxy_nodes = [node for node in store.nodes if node_fits(constraints, node)]
        services = (*store.services, as_service(store.cluster))
        for service in [one for one in services if one.spec.routes or traefik_labels(one.spec)]:
            routes = resolve(service, catalog)
            warnings = route_warnings(service, routes, catalog) + label_warnings(service, routes, catalog)
            warnings += outdated_nodes(proxy_nodes, service.spec)
            name = service.spec.annotations.name
            answer.services.add(service_id=service.id, service_name=name, routes=map(_shown, routes), warnings=warnings)
            # Yield, because this event loop also sends heartbeats.
            await asyncio.sleep(0)
        for one in await listed(store, self._clock.now()):
            answer.certificates.add(
                secret=one.secret,
                names=one.names,
                valid_from=timestamp(one.begin),
                expires_at=timestamp(one.end),
                needed_for=one.needed_for,
            )
        return answer


def _shown(route: HttpRoute) -> HttpRoute:
    """Strip password hashes, and request headers, which may contain tokens."""
    del route.users[:]
    route.request_headers.clear()
    for step in route.resolution.steps:
        if step.HasField("password"):
            step.password.users[:] = [user.partition(":")[0] for user in step.password.users]
        elif step.HasField("headers"):
            step.headers.request.clear()
    return route
