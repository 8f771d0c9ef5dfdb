"""Validation of the reverse proxy's routes. HAProxy accepts every route that passes these checks."""

import ipaddress
import re
from collections.abc import Collection, Hashable, Iterable, Mapping
from urllib.parse import urlsplit

from flota.specs.errors import SpecError, check_each
from flota.specs.routing.reverse_proxy import BY_SERVER_NAME, MAX_HEADER_BYTES, is_user, place_of
from flota.specs.routing.route_order import normal_path
from flota.specs.routing.route_patterns import LONGEST, BadPattern, translate
from flota.specs.rules.names import check_duration
from flota.v1.routes_pb2 import HttpRoute, RouteCondition
from flota.v1.specs_pb2 import ServiceSpec

_MAX_COUNT = 500
MAX_HOST = 253
MAX_CONDITIONS = 32
# The maximum number of users or networks in one list.
MAX_ITEMS = 1000
MAX_BODY_BYTES = 1 << 62
_MAX_NAMES = 50
_MAX_TIMEOUT = 86400
HOST = re.compile(r"(?:\*\.)?(?:[a-z0-9_](?:[a-z0-9_-]{0,61}[a-z0-9_])?\.)*[a-z0-9_](?:[a-z0-9_-]{0,61}[a-z0-9_])?")
# Paths of RFC 3986 without empty segments: a trailing slash would have no meaning.
_PATH = re.compile(r"(?:/(?:[A-Za-z0-9._~!$&'()*+,;=:@-]|%[0-9A-Fa-f]{2})+)+")
_COOKIE = re.compile(r"[A-Za-z0-9_.-]{1,64}")
_HEADER = re.compile(r"[A-Za-z0-9_-]{1,128}")
_VALUE = re.compile(r"[\t\x20-\x7e]{0,4096}")
_WORD = re.compile(r"[!-~]{1,1024}")
_NAME = re.compile(r"[A-Za-z0-9._-]{1,64}")
# Headers that determine HTTP message framing. Routes may not set them.
_FRAMING = ("content-length", "transfer-encoding")
_PATHS = (RouteCondition.KIND_PATH, RouteCondition.KIND_PATH_PREFIX)
_REGEXES = (
    RouteCondition.KIND_HOST_REGEX, RouteCondition.KIND_PATH_REGEX, RouteCondition.KIND_HEADER_REGEX,
    RouteCondition.KIND_QUERY_REGEX,
)  # fmt: skip
# The fields allowed on a TCP route, which is selected by TLS server name.
_OF_TCP = frozenset({"host", "port", "protocol", "allowed", "router", "maintenance", "access_log"})


def check_routes(spec: ServiceSpec) -> None:
    """Check each route, and that none occurs twice. Raises SpecError."""
    if len(spec.routes) > _MAX_COUNT:
        raise SpecError.of("routes", "number of routes", len(spec.routes), f"at most {_MAX_COUNT} are allowed")
    check_each("routes", spec.routes, check_route)
    seen: set[Hashable] = set()
    for index, route in enumerate(spec.routes):
        if route_key(route) in seen:
            raise SpecError.of(("routes", index), "route", place_of(route), "it is given twice")
        seen.add(route_key(route))


def route_key(route: HttpRoute) -> Hashable:
    """Return a key that is equal for two routes that match exactly the same requests."""
    if not route.HasField("router"):
        return route.auth_only, route.host, normal_path(route.path), route.protocol in BY_SERVER_NAME
    router = route.router
    conditions = frozenset((one.kind, one.name, one.value, one.negated) for one in router.conditions)
    ports = frozenset(router.entry_points), router.tls, route.protocol in BY_SERVER_NAME
    return route.host, conditions, router.priority, ports


def is_host(text: str) -> bool:
    """Whether a route may have this host."""
    return len(text) <= MAX_HOST and bool(HOST.fullmatch(text))


def is_path(text: str) -> bool:
    """Whether a route may have this path."""
    return len(text) <= LONGEST and bool(_PATH.fullmatch(text)) and normal_path(text).count("/") == text.count("/")


def check_route(route: HttpRoute) -> None:
    """Raises SpecError."""
    place = place_of(route)
    if route.host and not is_host(route.host):
        allowed = "a name such as shop.example.com or *.example.com is needed, in small letters (others as xn--…)"
        raise SpecError.of("host", "host of a route", route.host, allowed)
    if route.path and (not is_path(route.path) or normal_path(route.path) == "/"):
        raise SpecError.of("path", "path of a route", route.path, "a path such as /api is needed, escaped as in a URL")
    if route.port > 65535:
        raise SpecError.of("port", f"port of route {place}", route.port, "allowed is 1 to 65535")
    if route.protocol not in HttpRoute.Protocol.values():
        allowed = "allowed are http, https, h2c, tcp and passthrough"
        raise SpecError.of("protocol", f"protocol of route {place}", route.protocol, allowed)
    if route.strip_path and not route.path:
        raise SpecError("strip_path", f"route {place} has no path that could be stripped")
    if route.sticky_cookie and not _COOKIE.fullmatch(route.sticky_cookie):
        allowed = "allowed are letters, digits, '-', '_' and '.'"
        raise SpecError.of("sticky_cookie", f"cookie of route {place}", route.sticky_cookie, allowed)
    for field, name in (("users_secret", route.users_secret), ("error_page", route.error_page)):
        if name and not _NAME.fullmatch(name):
            word = "secret" if field == "users_secret" else "config"
            raise SpecError.of(field, f"{word} of route {place}", name, f"the name of a {word} is needed")
    check_users(route.users, f"route {place}")
    check_networks("allowed", f"allowed clients of route {place}", route.allowed)
    for field in ("request_headers", "response_headers"):
        check_headers(field, f"route {place}", getattr(route, field))
    _check_limits(route, place)
    _check_targets(route, place)
    _check_kind(route, place)


def _check_limits(route: HttpRoute, place: str) -> None:
    check_duration("timeout", f"timeout of route {place}", route.timeout)
    if route.HasField("timeout") and not 0.001 <= route.timeout.ToNanoseconds() / 1e9 <= _MAX_TIMEOUT:
        seconds = f"{route.timeout.ToNanoseconds() / 1e9:g}s"
        raise SpecError.of("timeout", f"timeout of route {place}", seconds, "allowed is 1 ms to 24 hours")
    if route.max_body_bytes > MAX_BODY_BYTES:
        allowed = f"at most {MAX_BODY_BYTES} bytes are allowed"
        raise SpecError.of("max_body_bytes", f"max-body of route {place}", route.max_body_bytes, allowed)
    if route.burst and not route.max_requests:
        raise SpecError("burst", f"route {place} has a burst, but no max-requests")


def _check_targets(route: HttpRoute, place: str) -> None:
    if route.auth:
        check_url("auth", f"auth of route {place}", route.auth)
    elif route.auth_headers or route.sign_in:
        raise SpecError("auth", f"route {place} has auth-header or sign-in, but no auth")
    if route.sign_in:
        check_url("sign_in", f"sign-in of route {place}", route.sign_in)
    check_header_names("auth_headers", f"route {place}", [name.removesuffix("*") for name in route.auth_headers])
    if route.redirect:
        whole = route.redirect if "://" in route.redirect else f"https://{route.redirect}"
        check_url("redirect", f"redirect of route {place}", whole)
        if {"?", "#"} & set(whole) or route.redirect.rstrip("/") == place:
            allowed = "another HOST[/PATH] or URL is needed, without a query"
            raise SpecError.of("redirect", f"redirect of route {place}", route.redirect, allowed)
    if route.rewrite not in ("", "/") and not is_path(route.rewrite.removesuffix("/")):
        raise SpecError.of("rewrite", f"rewrite of route {place}", route.rewrite, "a path such as /v2 is needed")
    if route.rewrite and route.strip_path:
        raise SpecError("rewrite", f"route {place} has both rewrite and strip-path: rewrite replaces its path")


def _check_kind(route: HttpRoute, place: str) -> None:
    set_fields = {field.name for field, _ in route.ListFields()}
    if "resolution" in set_fields:
        raise SpecError("resolution", f"route {place} has a resolution, which only managers make")
    if route.auth_only and (other := set_fields - {"auth_only", "allowed", "port", "maintenance", "access_log"}):
        raise SpecError(min(other), f"route {place} takes no requests, so it cannot have {min(other)}")
    if route.protocol in BY_SERVER_NAME:
        if not route.host and "router" not in set_fields:
            raise SpecError("host", f"route {place} is chosen by its TLS server name, so it needs a host")
        if other := set_fields - _OF_TCP:
            raise SpecError(min(other), f"route {place} does not speak HTTP, so it cannot have {min(other)}")
    router = route.router
    if len(router.conditions) > MAX_CONDITIONS:
        allowed = f"at most {MAX_CONDITIONS} are allowed"
        raise SpecError.of("router", f"number of conditions of route {place}", len(router.conditions), allowed)
    for condition in router.conditions:
        check_condition(condition)
    # Access rights are checked by path, so a router must not match requests outside the route's path.
    paths = (one.value.rstrip("/") for one in router.conditions if one.kind in _PATHS and not one.negated)
    if "router" in set_fields and route.path and route.path not in paths:
        raise SpecError("path", f"the router of route {place} has no condition for that path")
    names = (router.name, router.tls_options, *router.entry_points, *router.middlewares)
    if len(names) > _MAX_NAMES or max(map(len, names)) > 200 or len(router.closed) > 1000:
        raise SpecError("router", f"a router may name {_MAX_NAMES} things, each with up to 200 characters")


def check_condition(condition: RouteCondition) -> None:
    """Raises SpecError."""
    kind, value = condition.kind, condition.value
    if kind in (RouteCondition.KIND_HEADER, RouteCondition.KIND_HEADER_REGEX):
        check_header_names("router", "a rule", [condition.name])
    if kind in (RouteCondition.KIND_QUERY, RouteCondition.KIND_QUERY_REGEX) and not _COOKIE.fullmatch(condition.name):
        raise SpecError.of("router", "query parameter", condition.name, "allowed are letters, digits, '-', '_' and '.'")
    if kind in _REGEXES:
        try:
            translate(value)
        except BadPattern as error:
            raise SpecError.of("router", "regular expression", value[:100], str(error)) from None
    elif kind == RouteCondition.KIND_CLIENT:
        check_networks("router", "client of a rule", [value])
    elif kind in (RouteCondition.KIND_HEADER, RouteCondition.KIND_QUERY):
        if len(value) > LONGEST or not _VALUE.fullmatch(value):
            raise SpecError.of("router", "value", value[:100], f"at most {LONGEST} ASCII characters are allowed")
    elif kind not in RouteCondition.Kind.values() or not _WORD.fullmatch(value) or value.startswith("#"):
        raise SpecError.of("router", "value", value[:100], f"1 to {LONGEST} ASCII characters without blanks are needed")


def check_users(users: Collection[str], owner: str) -> None:
    """Raises SpecError."""
    _check_count("users", f"users of {owner}", users)
    for user in users:
        if not is_user(user):
            # The error must not reveal the password hash.
            name = user.partition(":")[0][:64]
            allowed = "NAME:HASH is needed, with a hash as of `htpasswd -n NAME` (bcrypt up to cost 14)"
            raise SpecError("users", f"invalid user {name!r} of {owner}: {allowed}")


def check_networks(field: str, what: str, networks: Collection[str]) -> None:
    """Raises SpecError."""
    _check_count(field, what, networks)
    for network in networks:
        try:
            ipaddress.ip_network(network.replace("%", "/"))
        except ValueError:
            raise SpecError.of(field, what, network, "an address or a network is needed, such as 10.0.0.0/8") from None


def check_header_names(field: str, owner: str, names: Collection[str]) -> None:
    """Raises SpecError."""
    _check_count(field, f"headers of {owner}", names, _MAX_NAMES)
    for name in names:
        if not _HEADER.fullmatch(name) or name.lower() in _FRAMING:
            allowed = "a header's name is needed, other than Content-Length and Transfer-Encoding"
            raise SpecError.of(field, f"header of {owner}", name[:128], allowed)


def check_headers(field: str, owner: str, headers: Mapping[str, str]) -> None:
    """Raises SpecError."""
    check_header_names(field, owner, headers.keys())
    for name, value in headers.items():
        if not _VALUE.fullmatch(value):
            raise SpecError.of(field, f"header of {owner}", name, "one line of up to 4096 ASCII characters is needed")
    if (size := header_bytes([headers])) > MAX_HEADER_BYTES:
        raise SpecError.of(field, f"size of the headers of {owner}", size, f"at most {MAX_HEADER_BYTES} bytes")


def header_bytes(all_headers: Iterable[Mapping[str, str]]) -> int:
    """Return the total size of all header names and values."""
    return sum(len(name) + len(value) for headers in all_headers for name, value in headers.items())


def check_url(field: str, what: str, url: str) -> None:
    """Raises SpecError."""
    try:
        parts = urlsplit(url)
        is_valid = parts.scheme in ("http", "https") and bool(parts.hostname) and parts.port != 0
    except ValueError:
        is_valid = False
    if not is_valid or not _WORD.fullmatch(url) or "@" in parts.netloc:
        raise SpecError.of(field, what, url[:100], "an http:// or https:// URL of up to 1024 characters is needed")


def _check_count(field: str, what: str, items: Collection[str], most: int = MAX_ITEMS) -> None:
    if len(items) > most:
        raise SpecError.of(field, f"number of {what}", len(items), f"at most {most} are allowed")
