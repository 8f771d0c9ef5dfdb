"""Formats reverse proxy routes for `flota route`, `service ps` and `doctor`."""

import ipaddress
import re
from collections.abc import Iterable, Iterator, Sequence
from contextlib import contextmanager
from dataclasses import dataclass
from functools import cached_property
from urllib.parse import urlsplit

from flota.client.errors import status_of
from flota.client.routing.site_certificates import certificate_for, certificates_for
from flota.specs.routing.matching import Request, expression_of, overridden_protocol, replace_all, route_for, tls_for
from flota.specs.routing.reverse_proxy import BY_SERVER_NAME, USUAL_PORT, place_of, title_of
from flota.specs.routing.route_order import GUARDS, LIMITS, normal_path
from flota.specs.syntax.routes import PROTOCOLS
from flota.terminal.failures import CommandFailed
from flota.terminal.session import Session
from flota.v1.control_pb2 import ListNodesRequest, ListRoutesRequest, ListRoutesResponse
from flota.v1.objects_pb2 import Node
from flota.v1.routes_pb2 import HttpRoute, Resolution, RouteCondition, RouteStep
lazy from flota.cli.output.route_health import health

_WORDS = {
    "max_body_bytes": "max-body", "max_in_flight": "in-flight", "modern_tls": "TLS 1.3", "rate": "max-requests",
}  # fmt: skip


@dataclass(frozen=True)
class Listing:
    """The managers' routes, and the nodes that serve them."""

    answer: ListRoutesResponse
    nodes: Sequence[Node]

    @cached_property
    def faults(self) -> dict[str, str]:
        """The nodes' reasons for rejecting routes, as in NodeDescription.door_faults."""
        return {what: why for node in self.nodes for what, why in node.description.door_faults.items()}

    def fault(self, service_id: str, route: HttpRoute) -> str:
        """Return the reason why nodes reject the route, or "" if none does."""
        return self.faults.get(f"{service_id} {title_of(route)}", "")

    def certificate(self, host: str) -> ListRoutesResponse.Certificate | None:
        """Return the certificate that clients get for `host`."""
        return certificate_for(self.answer, host)


async def listing(session: Session) -> Listing:
    """Fetch the routes and the nodes' route faults. Raises AioRpcError."""
    answer, nodes = await session.gather(
        session.control.ListRoutes(ListRoutesRequest()), session.control.ListNodes(ListNodesRequest())
    )
    return Listing(answer, nodes.nodes)


async def listing_if_known(session: Session, nodes: Iterable[Node]) -> Listing:
    """Like `listing`, but with no routes if the user lacks permission."""
    try:
        answer = await session.control.ListRoutes(ListRoutesRequest())
    except Exception as error:
        if status_of(error) != "PERMISSION_DENIED":
            raise
        answer = ListRoutesResponse()
    return Listing(answer, list(nodes))


def problems(found: Listing) -> Iterator[tuple[str, str]]:
    """Yield (service name, warning) for each closed or rejected route and each label that has no effect."""
    for service in sorted(found.answer.services, key=lambda one: one.service_name):
        yield from ((service.service_name, line) for line in service.warnings)
        for route in service.routes:
            if why := found.fault(service.service_id, route):
                yield service.service_name, f"route {title_of(route)} is left out (503): {why}"


def rows(found: Listing) -> Iterator[dict[str, str]]:
    """Yield the rows of `route ls`."""
    for service in found.answer.services:
        for route in service.routes:
            kinds = (step.WhichOneof("kind") or "" for step in route.resolution.steps)
            certificate = found.certificate(route.host) if route.host and route.resolution.https else None
            yield {
                "Route": place_of(route),
                "Service": service.service_name,
                "Port": _port(route),
                "Guards": ", ".join(_WORDS.get(kind, kind) for kind in kinds if kind in GUARDS | LIMITS),
                "Certificate": certificate.secret if certificate is not None else "",
                "State": "left out" if found.fault(service.service_id, route) else _state(route),
                "Router": route.router.name,
                "Rule": _rule(route),
            }


def request_of(url: str, method: str, headers: Iterable[str], client: str) -> Request:
    """Build a Request from the arguments of `route explain`. Raises CommandFailed."""
    try:
        parts = urlsplit(url if "://" in url else f"https://{url}")
        if parts.scheme not in ("http", "https") or not parts.hostname:
            raise ValueError("a URL such as https://shop.example.com/api is needed")
    except ValueError as error:
        raise CommandFailed(f"invalid URL {url!r}: {error}") from None
    try:
        client = client and str(ipaddress.ip_address(client))
    except ValueError:
        raise CommandFailed(f"invalid --client {client!r}: an IP address is needed") from None
    header_values = {name.strip().lower(): value.strip() for name, _, value in (one.partition(":") for one in headers)}
    host, path = parts.hostname.rstrip("."), normal_path(parts.path or "/")
    return Request(parts.scheme == "https", host, path, parts.query, method.upper(), header_values, client)


@contextmanager
def _matching() -> Iterator[None]:
    """Report a pattern that HAProxy accepts and RE2 does not, such as nested counts above 1,000."""
    try:
        yield
    except ValueError as error:
        raise CommandFailed(f"a route's regular expression cannot be evaluated here: {error}") from None


async def explanation(session: Session, request: Request) -> list[tuple[str, str]]:
    """Return the (label, text) lines of `route explain`. Raises CommandFailed if no route matches, and AioRpcError."""
    found = await listing(session)
    owned = [(service, route) for service in found.answer.services for route in service.routes]
    routes = [route for _, route in owned]
    with _matching():
        route = route_for(request, routes)
    protocol = overridden_protocol(request.host, routes) if request.secure else ""
    overridden = f"the {protocol} route of {request.host}, because an HTTP route of that host takes its TLS"
    if route is None:
        unused = f"; unused is {overridden}" if protocol else ""
        raise CommandFailed(f"no route matches {request.host}{request.path}: the answer is 404{unused}")
    service = next(service for service, one in owned if one is route)
    with _matching():
        lines = list(_way(request, found, service, route, routes))
    if protocol:
        lines.append(("Unused", overridden))
    reaches_tasks = all(label != "Answer" for label, _ in lines)
    return lines + await health(session, service.service_id, route, found.nodes, reaches_tasks)


def _way(
    request: Request, found: Listing, service: ListRoutesResponse.Routes, route: HttpRoute, routes: list[HttpRoute]
) -> Iterator[tuple[str, str]]:
    """Yield what the proxy does with a request that takes `route`."""
    yield "Route", title_of(route)
    if route.HasField("router"):
        yield "Rule", f"{_rule(route)}, priority {route.router.priority}"
    yield "Service", f"{service.service_name}, port {_port(route)}"
    certificates = certificates_for(found.answer, request.host)
    if route.protocol == HttpRoute.PROTOCOL_PASSTHROUGH:
        yield "Certificate", "the container's own"
    elif request.secure and not certificates:
        yield "Certificate", "none: TLS is refused"
    elif request.secure:
        first, *others = certificates
        yield "Certificate", f"{first.secret}, valid until {first.expires_at.ToDatetime():%Y-%m-%d %H:%M} UTC"
        if others:
            yield "Fallback", f"{', '.join(other.secret for other in others)}, for clients that need another key type"
    to_https = not route.resolution.http if route.HasField("router") else bool(certificates) and not route.plain
    tls = tls_for(request, route, routes)
    if tls == Resolution.TLS_MODERN and route.resolution.tls != tls:
        yield "Guard", "only TLS 1.3, by the TLS options of its host"
    if why := found.fault(service.service_id, route):
        yield "Answer", f"503, the route is left out: {why}"
    elif route.resolution.closed:
        yield "Answer", f"403, the route is closed: {route.resolution.closed}"
    elif tls == Resolution.TLS_CLOSED:
        yield "Answer", f"403, the TLS options of the routers for {request.host} cannot be honoured"
    elif to_https and not request.secure:
        yield "Answer", "a redirect to HTTPS"
    elif route.maintenance:
        yield "Answer", "503, the route is in maintenance"
    else:
        yield from _walk(request, route)


def _walk(request: Request, route: HttpRoute) -> Iterator[tuple[str, str]]:
    """Yield the middleware steps that the request passes through, up to the first that responds."""
    path, query = request.path, f"?{request.query}" if request.query else ""
    for step in route.resolution.steps:
        url = f"{'https' if request.secure else 'http'}://{request.host}{path}{query}"
        if step.WhichOneof("kind") in GUARDS | LIMITS:
            yield "Guard", _guard(step) + (f" ({step.name})" if step.name else "")
        if (
            step.HasField("allow")
            and not step.HasField("forwarded")
            and not _may_pass(request.client, step.allow.values)
        ):
            yield "Answer", "403, the client is not allowed"
            return
        if step.HasField("to_https") and not request.secure:
            yield "Answer", "a redirect to HTTPS"
            return
        if (
            step.HasField("redirect")
            and (new := replace_all(step.redirect.pattern, step.redirect.replacement, url)) != url
        ):
            yield "Answer", f"a redirect to {new}"
            return
        if step.HasField("rewrite"):
            path = replace_all(step.rewrite.pattern, step.rewrite.replacement, path)
            path = "/" + (path.removeprefix("/") if step.rewrite.former_header else path.lstrip("/"))
        matches = (expression_of(one).search(path) for one in step.strip.values)
        if found := next((match for match in matches if match and not match.start()), None):
            path = re.sub("//+", "/", "/" + path[found.end() :])
    if route.protocol not in BY_SERVER_NAME:
        yield "Request", f"{request.method} {path}{query}"


def _may_pass(client: str, networks: Iterable[str]) -> bool:
    return any(not client or ipaddress.ip_address(client) in ipaddress.ip_network(one) for one in networks)


def _guard(step: RouteStep) -> str:
    match step.WhichOneof("kind"):
        case "allow" if step.HasField("forwarded"):
            return f"only clients in {', '.join(step.allow.values)}, by X-Forwarded-For of a trusted proxy"
        case "allow":
            return f"only clients in {', '.join(step.allow.values) or 'no network'}"
        case "password":
            secret = [f"the users of secret {step.password.users_secret}"] if step.password.users_secret else []
            return f"a password of {', '.join((*step.password.users, *secret))}"
        case "auth":
            return f"single sign-on at {step.auth.url}"
        case "hosts":
            return f"only the hosts {', '.join(step.hosts.values)}"
        case "rate":
            burst = f", {step.rate.burst} at once" if step.rate.burst else ""
            return f"at most {step.rate.per_second:g} requests a second{burst}"
        case "max_body_bytes":
            return f"bodies of at most {step.max_body_bytes} bytes"
        case "max_in_flight":
            return f"at most {step.max_in_flight} requests at a time"
    return "only TLS 1.3"


def _port(route: HttpRoute) -> str:
    words = [f"/{word}" for word, protocol in PROTOCOLS.items() if protocol and protocol == route.protocol]
    return f"{route.port or USUAL_PORT}{''.join(words)}"


def _state(route: HttpRoute) -> str:
    resolution = route.resolution
    if resolution.closed or route.maintenance:
        return "closed" if resolution.closed else "maintenance"
    if resolution.http == resolution.https:
        return "open" if resolution.http else "unused"
    return "open (HTTP)" if resolution.http else "open (HTTPS)"


def _rule(route: HttpRoute) -> str:
    def words(one: RouteCondition) -> str:
        kind = RouteCondition.Kind.Name(one.kind).removeprefix("KIND_").title().replace("_", "")
        return f"{'!' * one.negated}{kind}({f'{one.name}, ' if one.name else ''}{one.value})"

    if not route.HasField("router"):
        return ""
    return " && ".join([f"Host({route.host or '*'})", *map(words, route.router.conditions)])
