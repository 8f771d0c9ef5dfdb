"""Selects the resolved route for a request, exactly as HAProxy does on the nodes. Pure.

See flota/reverse_proxy/route_lookup.py for HAProxy's side.
"""

import ipaddress
from collections.abc import Iterable, Mapping
from dataclasses import dataclass, field
from urllib.parse import parse_qs

from flota.specs.routing.reverse_proxy import BY_SERVER_NAME
from flota.specs.routing.route_order import normal_path, rank, router_order, tls_of_hosts
from flota.specs.routing.route_patterns import replacement_parts, translate
from flota.specs.syntax.patterns import Pattern
from flota.v1.routes_pb2 import HttpRoute, Resolution, RouteCondition


@dataclass(frozen=True)
class Request:
    """A normalized request: the host (without a port) and the header names are lower case, and the path
    is canonical.
    """

    secure: bool
    host: str
    path: str
    query: str = ""
    method: str = "GET"
    headers: Mapping[str, str] = field(default_factory=dict)
    # The client's IP address, if known.
    client: str = ""


def route_for(request: Request, routes: Iterable[HttpRoute]) -> HttpRoute | None:
    """Return the request's route, or None. Over HTTP, an HTTPS-only router matches last, in order to redirect."""
    candidates = [one for one in routes if not one.auth_only and has_host(one.host, request.host)]
    web = [one for one in candidates if one.protocol not in BY_SERVER_NAME]
    if request.secure and not any(one.host == request.host and one.resolution.https for one in web):
        by_name = [one for one in candidates if one.protocol in BY_SERVER_NAME and one.resolution.https]
        if by_name:
            return max(sorted(by_name, key=router_order), key=rank)
    own = [one for one in web if not one.HasField("router") and f"{request.path}/".startswith(_beginning(one))]
    routers = [one for one in web if one.HasField("router")]
    routers = [one for one in routers if all(_holds(each, request) != each.negated for each in one.router.conditions)]
    usable = [one for one in routers if (one.resolution.https if request.secure else one.resolution.http)]
    usable = usable or [one for one in routers if one.resolution.https]
    return max((*own, *sorted(usable, key=router_order)[:1]), key=rank, default=None)


def overridden_protocol(host: str, routes: Iterable[HttpRoute]) -> str:
    """Return "passthrough" or "tcp" if the host has such a route, but an HTTP route takes its TLS. Otherwise ""."""
    protocols = {route.protocol for route in routes if route.host == host and route.resolution.https}
    if not host or protocols.isdisjoint(BY_SERVER_NAME) or protocols.issubset(BY_SERVER_NAME):
        return ""
    return "passthrough" if HttpRoute.PROTOCOL_PASSTHROUGH in protocols else "tcp"


def tls_for(request: Request, route: HttpRoute, routes: Iterable[HttpRoute]) -> Resolution.Tls.ValueType:
    """Return the TLS policy that applies to the request's host when the request takes `route`."""
    if not request.secure or not route.HasField("router") or route.protocol in BY_SERVER_NAME:
        return Resolution.TLS_USUAL
    hosts = tls_of_hosts(routes)
    return hosts.get(request.host) or hosts.get(f"*.{request.host.partition('.')[2]}", Resolution.TLS_USUAL)


def has_host(pattern: str, host: str) -> bool:
    """Whether a route's host pattern (a name, a wildcard, or empty for any host) covers `host`."""
    return pattern in ("", host, f"*.{host.partition('.')[2]}")


def has_regex(route: HttpRoute) -> bool:
    """Whether the route's rule has a regular expression."""
    return any(RouteCondition.Kind.Name(one.kind).endswith("_REGEX") for one in route.router.conditions)


def expression_of(source: str) -> Pattern:
    """Compile a route's regular expression. Raises ValueError."""
    return Pattern(translate(source).text, is_translated=True)


def replace_all(source: str, replacement: str, text: str) -> str:
    """Replace all matches in `text`, as the reverse proxy does. Raises ValueError."""
    parts, compiled = replacement_parts(translate(source), replacement), expression_of(source)
    changed, end, at = "", 0, 0
    while at <= len(text) and (found := compiled.search(text, at)):
        # As in Go, an empty match right after another one does not count.
        if found.end() > end or not at:
            changed += text[end : found.start()]
            changed += "".join(part if isinstance(part, str) else found[part] or "" for part in parts)
        end, at = found.end(), found.end() + (not found[0])
    return changed + text[end:]


def _beginning(route: HttpRoute) -> str:
    return f"{normal_path(route.path)}/"


def _holds(condition: RouteCondition, request: Request) -> bool:
    kind, value = condition.kind, condition.value
    match kind:
        case RouteCondition.KIND_HOST:
            return has_host(value, request.host)
        case RouteCondition.KIND_PATH:
            return request.path == value
        case RouteCondition.KIND_PATH_PREFIX:
            return request.path.startswith(value)
        case RouteCondition.KIND_METHOD:
            return request.method == value
        case RouteCondition.KIND_CLIENT:
            return bool(request.client) and ipaddress.ip_address(request.client) in ipaddress.ip_network(value)
        case RouteCondition.KIND_HOST_REGEX:
            texts = [request.host]
        case RouteCondition.KIND_PATH_REGEX:
            texts = [request.path]
        case RouteCondition.KIND_HEADER | RouteCondition.KIND_HEADER_REGEX:
            texts = [text for name, text in request.headers.items() if name == condition.name.lower()]
        case _:
            texts = parse_qs(request.query, keep_blank_values=True).get(condition.name, [])
    if kind in (RouteCondition.KIND_HEADER, RouteCondition.KIND_QUERY):
        return value in texts
    return any(map(expression_of(value).is_in, texts))
