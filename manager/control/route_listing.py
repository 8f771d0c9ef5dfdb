"""The RPCs of `flota route`: the routes as nodes receive them, their certificates, and new attempts to get those."""

import asyncio
from typing import Any

from flota.manager.access.permissions import check_stack, may_change, stack_of
from flota.manager.certificates.settings import settings_of
from flota.manager.clocks.clock import timestamp
from flota.manager.control.base import ControlBase
from flota.manager.controllers.acme.expiry import listed
from flota.manager.controllers.acme.records import request_attempt, routing_services
from flota.manager.operations import Operation
from flota.manager.operations.admission.routes import catalog_of
from flota.manager.store import Transaction
from flota.rpc.errors import FailedPrecondition, NotFound
from flota.specs.access.dashboard import as_service
from flota.specs.routing.resolving import label_warnings, resolve, route_warnings
from flota.specs.syntax.traefik import traefik_labels
from flota.v1.control_pb2 import (
    ListRoutesRequest,
    ListRoutesResponse,
    RetryCertificateRequest,
    RetryCertificateResponse,
)
from flota.v1.routes_pb2 import HttpRoute


class Routes(ControlBase):
    """The RPCs about routes."""

    async def ListRoutes(self, request: ListRoutesRequest, context: Any) -> ListRoutesResponse:
        """List the routes of every service that has routes or Traefik labels, even if the labels produce no route."""
        store = await self._fresh()
        catalog, answer = catalog_of(store), ListRoutesResponse()
        services = (*store.services, as_service(store.cluster))
        for service in [one for one in services if one.spec.routes or traefik_labels(one.spec)]:
            routes = resolve(service, catalog)
            warnings = route_warnings(service, routes, catalog) + label_warnings(service, routes, catalog)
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
                key_type=one.key_type,
            )
        return answer

    async def RetryCertificate(self, request: RetryCertificateRequest, context: Any) -> RetryCertificateResponse:
        """Ask the certificate loop for a new attempt. Raises NotFound, PermissionDenied, FailedPrecondition."""
        store, host = await self._fresh(), request.host
        services = [one for one in routing_services(store) if any(route.host == host for route in one.spec.routes)]
        if not host or not services:
            raise NotFound(f"no route has the host {host!r}: `flota route ls` lists the routes")
        stacks = {stack_of(service.spec.annotations) for service in services}
        settings = settings_of(store)

        def change(tx: Transaction, op: Operation) -> float | None:
            op.record("RetryCertificate", host)
            caller = op.caller_in(tx)
            if not any(may_change(caller, stack) for stack in stacks):
                check_stack(caller, min(stacks), f"the host {host}")
            if settings is None:
                raise FailedPrecondition("the swarm orders no certificates: flota swarm update --acme-email ADDRESS")
            return request_attempt(tx, host, settings.digest, op.now())

        begins_at = await self._operate(change)
        if begins_at is None:
            return RetryCertificateResponse()
        return RetryCertificateResponse(has_failed=True, wait_seconds=max(begins_at - self._clock.now(), 0))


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
