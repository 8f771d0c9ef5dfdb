"""Parses the worker's network health checks and chooses their Host header. Pure."""

import re

from flota.specs.errors import BadValue
from flota.v1.specs_pb2 import ServiceSpec
from flota.v1.types_pb2 import HealthConfig

_HTTP_TARGET = re.compile(r"([0-9]{1,5})(/[!-~]{0,2000})?")


def parse_http_target(text: str) -> tuple[int, str]:
    """The port and path of PORT[/PATH]. Raises BadValue."""
    match = _HTTP_TARGET.fullmatch(text)
    if match is None or not 0 < int(match[1]) < 1 << 16:
        raise BadValue(text, "PORT[/PATH] is needed, such as 8080/up, with a port from 1 to 65535 and no blanks")
    return int(match[1]), match[2] or "/"


def is_checked(health: HealthConfig) -> bool:
    """Whether the spec defines a health check."""
    return bool(health.test or health.http or health.tcp)


def health_host(spec: ServiceSpec) -> str:
    """Return the Host header for an HTTP check: the first route's host, preferring a route to the checked port."""
    port = spec.task.container.healthcheck.http.partition("/")[0]
    routes = [route for route in spec.routes if port and route.host and "*" not in route.host]
    return min(routes, key=lambda route: str(route.port or 80) != port).host if routes else ""
