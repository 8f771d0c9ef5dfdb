"""Validation of the front door's routes."""

import ipaddress
import re

from flota.specs.errors import SpecError, check_each
from flota.specs.rules.names import check_duration, check_unique
from flota.v1.front_door import is_user, place_of
from flota.v1.routes_pb2 import HttpRoute
from flota.v1.specs_pb2 import ServiceSpec

_MOST = 100
MOST_HOST = 253
_LONGEST_TIMEOUT = 86400
HOST = re.compile(r"(?:\*\.)?(?:[a-z0-9_](?:[a-z0-9_-]{0,61}[a-z0-9_])?\.)*[a-z0-9_](?:[a-z0-9_-]{0,61}[a-z0-9_])?")
# Paths of RFC 3986 without empty segments: a trailing slash would have no meaning.
_PATH = re.compile(r"(?:/[A-Za-z0-9._~!$&'()*+,;=:@%-]+)+")
_COOKIE = re.compile(r"[A-Za-z0-9_.-]{1,64}")
_HEADER = re.compile(r"[A-Za-z0-9-]{1,128}")
_VALUE = re.compile(r"[\t\x20-\x7e]{0,4096}")
_NAME = re.compile(r"[A-Za-z0-9._-]{1,64}")


def check_routes(spec: ServiceSpec) -> None:
    """Check each route, and that none occurs twice. Raises SpecError."""
    if len(spec.routes) > _MOST:
        raise SpecError.of("routes", "number of routes", len(spec.routes), f"at most {_MOST} are allowed")
    check_each("routes", spec.routes, check_route)
    check_unique("routes", "route", map(place_of, spec.routes))


def check_route(route: HttpRoute) -> None:
    """Raises SpecError."""
    place = place_of(route)
    if len(route.host) > MOST_HOST or (route.host and not HOST.fullmatch(route.host)):
        allowed = "a name such as shop.example.com or *.example.com is needed, in small letters (others as xn--…)"
        raise SpecError.of("host", "host of a route", route.host, allowed)
    if len(route.path) > 1024 or (route.path and not _PATH.fullmatch(route.path)):
        raise SpecError.of("path", "path of a route", route.path, "a path such as /api is needed, escaped as in a URL")
    if route.port > 65535:
        raise SpecError.of("port", f"port of route {place}", route.port, "allowed is 1 to 65535")
    if route.protocol not in HttpRoute.Protocol.values():
        raise SpecError.of("protocol", f"protocol of route {place}", route.protocol, "allowed are http and h2c")
    if route.strip_path and not route.path:
        raise SpecError("strip_path", f"route {place} has no path that could be stripped")
    if route.sticky_cookie and not _COOKIE.fullmatch(route.sticky_cookie):
        allowed = "allowed are letters, digits, '-', '_' and '.'"
        raise SpecError.of("sticky_cookie", f"cookie of route {place}", route.sticky_cookie, allowed)
    for user in route.users:
        if not is_user(user):
            # The error must not show the rest of it.
            name = user.partition(":")[0][:64]
            allowed = "NAME:HASH is needed, with a hash as of `htpasswd -n NAME`"
            raise SpecError("users", f"invalid user {name!r} of route {place}: {allowed}")
    for field, name in (("users_secret", route.users_secret), ("error_page", route.error_page)):
        if name and not _NAME.fullmatch(name):
            word = "secret" if field == "users_secret" else "config"
            raise SpecError.of(field, f"{word} of route {place}", name, f"the name of a {word} is needed")
    check_duration("timeout", f"timeout of route {place}", route.timeout)
    if route.HasField("timeout") and not 0.001 <= route.timeout.ToNanoseconds() / 1e9 <= _LONGEST_TIMEOUT:
        seconds = f"{route.timeout.ToNanoseconds() / 1e9:g}s"
        raise SpecError.of("timeout", f"timeout of route {place}", seconds, "allowed is 1 ms to 24 hours")
    for network in route.allowed:
        try:
            ipaddress.ip_network(network)
        except ValueError:
            allowed = "an address or a network is needed, such as 10.0.0.0/8"
            raise SpecError.of("allowed", f"allowed clients of route {place}", network, allowed) from None
    for field in ("request_headers", "response_headers"):
        for name, value in getattr(route, field).items():
            if not _HEADER.fullmatch(name) or not _VALUE.fullmatch(value):
                allowed = "a header's name is needed, and one line of ASCII text"
                raise SpecError.of(field, f"header of route {place}", name, allowed)
