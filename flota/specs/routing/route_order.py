"""The steps and rank of a resolved route, shared by managers, nodes and `flota route explain`. Pure."""

import re
from collections.abc import Iterable
from urllib.parse import quote

from flota.specs.routing.reverse_proxy import BY_SERVER_NAME, USUAL_PORT, allowed_of, place_of
from flota.specs.routing.route_patterns import literal
from flota.v1.routes_pb2 import HttpRoute, Resolution, RouteCondition, RouteStep

# Steps that control access.
GUARDS = frozenset({"allow", "password", "auth", "hosts", "modern_tls"})
# Steps that enforce limits.
LIMITS = frozenset({"rate", "max_body_bytes", "max_in_flight"})
# The headers in which Authelia, Authentik and oauth2-proxy identify the user.
IDENTITY_HEADERS = (
    "Remote-User", "Remote-Groups", "Remote-Name", "Remote-Email", "X-Authentik-*", "X-Auth-Request-*",
    "X-Forwarded-User",
)  # fmt: skip
_ESCAPE = re.compile(r"%[0-9A-Fa-f]{2}")
_UNRESERVED = re.compile(r"[A-Za-z0-9._~-]")


def resolution_of(route: HttpRoute) -> Resolution:
    """Return the managers' resolution of a route. A simple route comes without one, so its options are used."""
    if route.HasField("resolution"):
        return route.resolution
    if route.HasField("router") or route.auth:
        return Resolution(closed="the managers have not resolved it", http=True, https=True)
    return Resolution(http=True, https=True, steps=own_steps(route))


def backend_port(route: HttpRoute) -> int:
    """The port of the tasks to which a resolved route sends requests; 0 if the reverse proxy answers all itself."""
    resolution = route.resolution
    only_redirects = not resolution.https and any(step.HasField("to_https") for step in resolution.steps)
    return 0 if route.auth_only or route.redirect or resolution.closed or only_redirects else route.port or USUAL_PORT


def own_steps(route: HttpRoute) -> list[RouteStep]:
    """Convert a route's options to steps. The service behind the `auth` URL is not resolved yet."""
    steps = []
    if allowed := allowed_of(route):
        steps.append(RouteStep(allow=RouteStep.Texts(values=allowed)))
    if route.max_requests:
        # Without a burst, HAProxy's built-in rate counter is used, which is faster.
        steps.append(RouteStep(rate=RouteStep.Rate(per_second=route.max_requests, burst=route.burst)))
    if route.max_body_bytes:
        steps.append(RouteStep(max_body_bytes=route.max_body_bytes))
    if route.users or route.users_secret:
        steps.append(RouteStep(password=RouteStep.Password(users=route.users, users_secret=route.users_secret)))
    if route.auth:
        headers = route.auth_headers or IDENTITY_HEADERS
        auth = RouteStep.Auth(url=route.auth, response_headers=headers, sign_in=route.sign_in, cookies=["*"])
        steps.append(RouteStep(auth=auth))
    path = literal(normal_path(route.path))
    if route.redirect:
        target = route.redirect.rstrip("/").replace("$", "$$")
        whole = target if "://" in target else f"${{1}}://{target}"
        redirect = RouteStep.Replace(pattern=f"^(https?)://[^/]*{path}", replacement=whole, permanent=True)
        steps.append(RouteStep(redirect=redirect))
    if route.strip_path:
        steps.append(RouteStep(strip=RouteStep.Texts(values=[path])))
    if route.rewrite:
        new = route.rewrite.rstrip("/").replace("$", "$$")
        steps.append(RouteStep(rewrite=RouteStep.Replace(pattern=f"^{path}", replacement=new)))
    if route.request_headers or route.response_headers:
        headers_step = RouteStep.Headers(request=route.request_headers, response=route.response_headers)
        steps.append(RouteStep(headers=headers_step))
    if route.compress:
        steps.append(RouteStep(compress=True))
    return steps


def is_guarded(route: HttpRoute, kinds: frozenset[str] = GUARDS) -> bool:
    """Whether the route refuses some of its requests."""
    resolution = resolution_of(route)
    return bool(resolution.closed) or any(step.WhichOneof("kind") in kinds for step in resolution.steps)


def tls_of_hosts(routes: Iterable[HttpRoute]) -> dict[str, Resolution.Tls.ValueType]:
    """Map each host or wildcard to the least strict TLS option among the routers that name it.

    Traefik applies the option in the handshake, so it also affects routers that match the host only by a pattern.
    """
    found: dict[str, Resolution.Tls.ValueType] = {}
    for route in routes:
        if (tls := route.resolution.tls) and route.protocol not in BY_SERVER_NAME:
            named = (one.value for one in route.router.conditions if one.kind == RouteCondition.KIND_HOST)
            for host in filter(None, (route.host, *named)):
                found[host] = min(tls, found.get(host, tls))
    return found


def router_order(route: HttpRoute) -> tuple[int, bool, bool, str, str]:
    """Routers are tried in this order. Traefik leaves equal priorities to chance; here the stricter router wins."""
    is_open = not resolution_of(route).closed
    return -route.router.priority, is_open, not is_guarded(route), route.router.name, place_of(route)


def rank(route: HttpRoute) -> int:
    """Return the rank that decides between a request's best router and best plain route. On a tie, the plain route
    wins.
    """
    return (0 if not route.host else 1 if route.host.startswith("*") else 2) * 10_000 + len(route.path)


def normal_escapes(path: str) -> str:
    """Normalize the percent-encoding of a path or path prefix (RFC 3986, 6.2.2.1 and 6.2.2.2)."""

    def normal(found: re.Match[str]) -> str:
        character = chr(int(found[0][1:], 16))
        return character if _UNRESERVED.fullmatch(character) else found[0].upper()

    return _ESCAPE.sub(normal, quote(path, safe="/%:@!$&'()*+,;=[]"))


def normal_path(path: str) -> str:
    """Normalize a path as the reverse proxy does: percent-encoding, dot segments and repeated slashes."""
    kept: list[str] = []
    for segment in normal_escapes(path).split("/"):
        if segment == "..":
            del kept[-1:]
        elif segment not in ("", "."):
            kept.append(segment)
    return path and "/" + "/".join(kept) + ("/" if kept and path.endswith("/") else "")
