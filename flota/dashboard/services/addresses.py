"""The public addresses of services: their routes as URLs, with status and certificate, and their published ports."""

import ipaddress
import time
from collections.abc import Iterable, Sequence
from contextlib import suppress
from typing import NamedTuple

import grpc
from aiohttp import web

from flota.base.wall_time import wall_time
from flota.client.routing.site_certificates import certificate_for
from flota.client.text.formatting import seconds_of
from flota.client.text.summaries import PortRange, port_ranges
from flota.dashboard.state.cluster import Tables, Watched
from flota.dashboard.state.tones import tone_of
from flota.specs.nodes.node_names import node_name
from flota.specs.routing.reverse_proxy import BY_SERVER_NAME, place_of
from flota.v1.control_pb2 import ListRoutesRequest, ListRoutesResponse
from flota.v1.objects_pb2 import Node, Service
from flota.v1.problems_pb2 import Problem
from flota.v1.routes_pb2 import HttpRoute
from flota.v1.types_pb2 import NodeRole, NodeState, PortConfig, TaskState

# Pages share one route listing for this many seconds, because the leader resolves all routes for each listing.
_FRESH_SECONDS = 3.0
_CALL_SECONDS = 2.0
_ANY_ADDRESS = ("*", "0.0.0.0", "[::]")
_TLS_PORTS = (443, 8443)


class Address(NamedTuple):
    """One route. `url` is empty if the route has no single URL (any host, a wildcard host, or TCP)."""

    place: str
    url: str
    # Why the route's requests do not reach the service; empty if they do.
    problem: str
    certificate_tone: str
    certificate: str
    # The name of the secret that holds the certificate.
    secret: str


class Port(NamedTuple):
    """A published port, or a range. `url` leads to its first port, and is empty if a browser cannot open that."""

    place: str
    url: str


class Addresses:
    """Caches the managers' listing of routes and certificates. Keeps the last listing while they are unreachable."""

    def __init__(self, cluster: Watched) -> None:
        self._cluster = cluster
        self._listing = ListRoutesResponse()
        self._asked = -_FRESH_SECONDS

    async def refresh(self) -> None:
        """Fetch the listing again if it is stale and any service has a route."""
        cluster = self._cluster
        if time.monotonic() - self._asked < _FRESH_SECONDS or cluster.stale_reason:
            return
        if any(service.spec.routes for service in cluster.tables.services.values()):
            self._asked = time.monotonic()
            with suppress(grpc.aio.AioRpcError):
                self._listing = await cluster.session.control.ListRoutes(ListRoutesRequest(), timeout=_CALL_SECONDS)

    def of(self, service: Service) -> list[Address]:
        """Return the service's addresses, one per host and path."""
        return addresses(service, self._listing, self._cluster.problems, wall_time()) if service.spec.routes else []


ADDRESSES = web.AppKey("addresses", Addresses)


def addresses(service: Service, listing: ListRoutesResponse, problems: Sequence[Problem], now: float) -> list[Address]:
    """Return the routes in the service's spec, with their status from `listing`."""
    resolved = [route for one in listing.services if one.service_id == service.id for route in one.routes]
    closed = {place_of(route): route.resolution.closed for route in resolved if route.resolution.closed}
    secure = {place_of(route) for route in resolved if route.resolution.https}
    found = {}
    for route in (route for route in service.spec.routes if not route.auth_only):
        place = place_of(route)
        has_tls = route.host and (place in secure or not route.HasField("router"))
        certificate = certificate_for(listing, route.host) if has_tls else None
        is_page = route.host and not route.host.startswith("*") and route.protocol not in BY_SERVER_NAME
        url = f"{'https' if certificate else 'http'}://{route.host}{route.path}" if is_page else ""
        problem = f"closed: {closed[place]}" if place in closed else "in maintenance" if route.maintenance else ""
        tone, words = _certificate(service, route, certificate, now)
        secret = certificate.secret if certificate else ""
        tone = tone_of((listed for listed in problems if (listed.kind, listed.name) == ("secret", secret)), tone)
        found[place] = Address(place, url, problem, tone, words, secret)
    return list(found.values())


def ports_of(service: Service, tables: Tables) -> list[Port]:
    """Return the service's published ports, each with a link to a node that answers there.

    A link never has the dashboard's own host name, because browsers send its cookie to every port of that host.
    """
    managers = (node for node in tables.nodes.values() if node.role == NodeRole.NODE_ROLE_MANAGER)
    ranges = port_ranges(service.endpoint.ports)
    address = _first_address(managers) if ranges else ""
    ports = [Port(str(one), _url(one, address)) for one in ranges]
    if not any(port.publish_mode == PortConfig.PUBLISH_MODE_HOST for port in service.spec.endpoint.ports):
        return ports
    for task in tables.of_service.get(service.id, {}).values():
        if task.status.state == TaskState.TASK_STATE_RUNNING and (node := tables.nodes.get(task.node_id)):
            for one in port_ranges(task.status.ports.ports, PortConfig.PUBLISH_MODE_HOST):
                ports.append(Port(str(one).replace("*", node_name(node), 1), _url(one, _first_address([node]))))
    return ports


def _first_address(nodes: Iterable[Node]) -> str:
    return next((node.status.address for node in nodes if node.status.state == NodeState.NODE_STATE_READY), "")


def _url(ports: PortRange, node_address: str) -> str:
    try:
        address = ipaddress.ip_address(ports.at.strip("[]") if ports.at not in _ANY_ADDRESS else node_address)
    except ValueError:
        # No node is ready, or the port is bound to an interface, whose addresses the managers do not know.
        return ""
    host = "localhost" if address.is_loopback else f"[{address}]" if address.version == 6 else str(address)
    scheme = "https" if ports.target[0] in _TLS_PORTS else "http"
    return f"{scheme}://{host}:{ports.published[0]}/" if ports.protocol == "tcp" else ""


def _certificate(
    service: Service, route: HttpRoute, found: ListRoutesResponse.Certificate | None, now: float
) -> tuple[str, str]:
    """Return the status colour and status text of a route's certificate, before problems are applied."""
    if route.protocol == HttpRoute.PROTOCOL_PASSTHROUGH:
        return "off", "the container's own"
    failure = service.certificate_troubles.get(route.host, "")
    if found is None:
        return ("busy", f"none: {failure}") if failure else ("off", "none")
    end = seconds_of(found.expires_at)
    day = time.strftime("%Y-%m-%d", time.gmtime(end))
    if end <= now:
        return "busy", f"expired on {day}"
    if failure:
        return "busy", f"until {day}; not renewed: {failure}"
    return "ok", f"until {day}"
