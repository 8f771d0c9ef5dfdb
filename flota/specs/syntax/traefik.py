"""Converts the routers in a service's Traefik labels to routes of flota's reverse proxy. Pure.

An unsupported router becomes a closed route, which answers 403, so that its requests do not fall through to another
route. Middlewares and entry points are only recorded by name here. The managers resolve them (flota.specs.routing).
"""

import copy
import re
from collections.abc import Iterable, Iterator, Mapping
from dataclasses import dataclass, field
from itertools import chain

from flota.specs.access.ownership import STACK
from flota.specs.errors import BadValue, SpecError
from flota.specs.routing.reverse_proxy import BY_SERVER_NAME, LATCH, PORTS, place_of
from flota.specs.rules.routes import MAX_CONDITIONS, check_condition, check_route, is_host, is_path, route_key
from flota.specs.syntax.ports import port_number
from flota.specs.syntax.traefik_rules import Alternative, Unknown, parse_rule
from flota.v1.routes_pb2 import HttpRoute, RouteCondition
from flota.v1.specs_pb2 import ServiceSpec
from flota.v1.types_pb2 import PortConfig

# The name of a router, service or middleware → its option names, in lower case → their values.
type Sections = dict[str, dict[str, str]]

_COOKIE = "flota"
_TRAEFIK_IMAGE = re.compile(r"(.*/)?traefik(:[^/@]*)?(@.*)?")
_SECTION = re.compile(r"traefik\.(http|tcp)\.(routers|services|middlewares)\.([^.]+)\.(.+)", re.IGNORECASE)
# Labels that only configure Traefik's Docker provider.
_NO_EFFECT = re.compile(r"traefik\.(enable|(docker|swarm)\..+|tags|constraint-label[\w-]*)", re.IGNORECASE)
_ROUTER_OPTION = re.compile(
    r"rule|rulesyntax|entrypoints|middlewares|service|priority|observability\.\w+"
    r"|tls(\.(certresolver|options|passthrough|domains\[\d+\]\.(main|sans)))?"
)
_SERVICE_OPTION = re.compile(
    r"loadbalancer\.(passhostheader|server\.(port|scheme)|sticky(\.cookie(\.(name|httponly))?)?)"
)
# Service options that Traefik knows and that do not restrict access.
_OTHER_SERVICE_OPTION = re.compile(
    r"(weighted|mirroring|failover|highestrandomweight|middlewares)\b.*|loadbalancer\.(server\.(url|weight|preservepath|tls)"
    r"|(sticky|(passive)?healthcheck|responseforwarding|proxyprotocol)\..+|serverstransport|strategy|terminationdelay)"
)
# Traefik reads every label with this prefix, and fails if the next word is not a known section.
_MISTYPED = re.compile(r"traefik\.(http|tcp)(?!\.(routers|services|middlewares|serverstransports)\.)", re.IGNORECASE)
_PROTOCOLS = {"http": HttpRoute.PROTOCOL_HTTP, "h2c": HttpRoute.PROTOCOL_H2C, "https": HttpRoute.PROTOCOL_HTTPS}
_HOST_IN_RULE = re.compile(r"""Host(?:SNI)?\(\s*[`"']?([\w.*-]+)""", re.IGNORECASE)
_PATHS = (RouteCondition.KIND_PATH, RouteCondition.KIND_PATH_PREFIX)


@dataclass
class Labels:
    """Routes, and warnings about labels that have no effect."""

    routes: list[HttpRoute] = field(default_factory=list)
    warnings: list[str] = field(default_factory=list)


def traefik_labels(spec: ServiceSpec) -> dict[str, str]:
    """Return the service's Traefik labels, or else its container labels, where single-host Compose files put them."""
    return _for_traefik(spec.annotations.labels) or _for_traefik(spec.task.container.labels)


def routes_of_labels(spec: ServiceSpec, exposed: Iterable[int] = ()) -> Labels:
    """Convert labels to routes. As in Traefik, the default port is the lowest published or `exposed` one."""
    labels = traefik_labels(spec)
    ports = [port.target_port for port in spec.endpoint.ports if port.protocol == PortConfig.PROTOCOL_TCP]
    found = read_labels(labels, min((*ports, *exposed), default=0))
    if unused := _for_traefik(spec.task.container.labels).keys() - labels.keys():
        found.warnings.append(f"label {min(unused)} of the container is not read: put it beside those of the service")
    return found


def web_port(spec: ServiceSpec) -> PortConfig | None:
    """The service's published port 80 or 443, if any. A Traefik service publishes these ports."""
    ports = (port for port in spec.endpoint.ports if port.protocol == PortConfig.PROTOCOL_TCP)
    return min((port for port in ports if port.published_port in PORTS), key=lambda p: p.publish_mode, default=None)


def takes_labels(spec: ServiceSpec) -> bool:
    """Whether this service handles Traefik labels itself, which disables flota's label routes.

    A service that publishes port 80 or 443 only on some nodes counts only if it is Traefik.
    """
    port = web_port(spec)
    return port is not None and (port.publish_mode == PortConfig.PUBLISH_MODE_INGRESS or is_traefik(spec))


def is_traefik(spec: ServiceSpec) -> bool:
    """Whether the service runs Traefik, judging by the name of its image."""
    return "traefik" in spec.task.container.image.lower()


def reads_labels(spec: ServiceSpec) -> bool:
    """Whether the service is Traefik itself, on whatever port. An image such as traefik/whoami is an application."""
    container = spec.task.container
    has_socket = any(mount.source.endswith("docker.sock") for mount in container.mounts)
    return is_traefik(spec) and (has_socket or bool(_TRAEFIK_IMAGE.fullmatch(container.image)))


def proxy_among(asked: ServiceSpec, stored: Iterable[ServiceSpec]) -> str:
    """The name of a service that publishes port 80 or 443, or else of the Traefik in the stack of `asked`, or ""."""
    specs = (asked, *(spec for spec in stored if spec.annotations.name != asked.annotations.name))
    stack = asked.annotations.labels.get(STACK)
    own = (spec for spec in specs if stack and spec.annotations.labels.get(STACK) == stack and reads_labels(spec))
    return next((spec.annotations.name or "itself" for spec in chain(filter(web_port, specs), own)), "")


def left_to(name: str) -> str:
    """The warning that labels produce no routes because the service `name` handles them."""
    return f"labels for Traefik are left to service {name}, which runs Traefik or publishes port 80 or 443"


def follow_labels(asked: ServiceSpec, stored: ServiceSpec, proxy: str = "") -> list[str]:
    """Regenerate the routes of `asked` that came from Traefik labels, if its labels differ from those of `stored`.

    `asked` must already have the routes of `stored`, or newer ones. `proxy` is the result of `proxy_among`.
    Return warnings for the user.
    """
    if traefik_labels(asked) == traefik_labels(stored):
        return []
    routers = {route.router.name: route for route in asked.routes if route.HasField("router")}
    found = routes_of_labels(asked)
    # Earlier releases did not mark which routes came from labels.
    former = set() if routers else {place_of(route) for route in routes_of_labels(stored).routes}
    own = [route for route in asked.routes if not route.HasField("router") and place_of(route) not in former]
    if proxy and found.routes and len(own) == len(asked.routes):
        return [left_to(proxy)]
    for route in found.routes:
        if before := routers.get(route.router.name):
            route.access_log, route.maintenance = before.access_log, before.maintenance
            route.port = route.port or before.port
    kept = [HttpRoute.FromString(route.SerializeToString()) for route in (*found.routes, *own)]
    del asked.routes[:]
    asked.routes.extend(kept)
    return found.warnings


def sections(labels: Mapping[str, str], protocol: str, kind: str) -> Sections:
    """Group the labels of the `routers`, `services` or `middlewares` of `http` or `tcp`. Option keys are lower-cased.

    As in Traefik, names that differ only in case are merged, with the spelling of the first label.
    """
    found: Sections = {}
    names: dict[str, str] = {}
    for key, value in sorted(labels.items()):
        parts = _SECTION.fullmatch(key)
        if parts and (parts[1].lower(), parts[2].lower()) == (protocol, kind):
            found.setdefault(names.setdefault(parts[3].lower(), parts[3]), {})[parts[4].lower()] = value
    return found


def is_enabled(labels: Mapping[str, str]) -> bool:
    """Whether Traefik would read the labels."""
    return all(is_true(value) for key, value in labels.items() if key.lower() == "traefik.enable")


def is_true(text: str) -> bool:
    """Whether the text is true by the rules of Go's ParseBool, ignoring case."""
    return text.lower() in ("1", "t", "true")


def split_list(text: str) -> list[str]:
    """The items of a list in a label."""
    return [one.strip() for one in text.split(",") if one.strip()]


def read_labels(labels: Mapping[str, str], usual_port: int = 0) -> Labels:
    """The routes of a service with these labels."""
    found = Labels()
    labels = _for_traefik(labels)
    if not is_enabled(labels):
        return found
    ignored = [key for key in sorted(labels) if not _NO_EFFECT.fullmatch(key) and not _SECTION.fullmatch(key)]
    # One unknown label makes all of the service's routers answer 403, because the label may be a mistyped access
    # control. Traefik also drops the routers in that case.
    unknown = next(_unknown(labels), "")
    routes: list[HttpRoute] = []
    for protocol in ("http", "tcp"):
        routers, services = sections(labels, protocol, "routers"), sections(labels, protocol, "services")
        ignored += _other_options(protocol, "services", services, _SERVICE_OPTION)
        for name, options in routers.items():
            base = _base(name, options, services, protocol, usual_port)
            if unknown:
                base.router.closed = f"the label {unknown[:300]} is not known"
            routes += _alternatives(base, options.get("rule", ""), labels, found.warnings)
    # Traefik picks any one of several equal routers. Keep one, since validation would reject the duplicates.
    unique: dict[object, HttpRoute] = {}
    for route in sorted(routes, key=lambda one: (not one.router.closed, -len(one.router.middlewares))):
        unique.setdefault(route_key(route), route)
    found.routes = [route for route in routes if unique[route_key(route)] is route]
    hidden = {route.router.name for route in routes} - {route.router.name for route in found.routes}
    found.warnings += [f"router {name} gets no request: another one has the same rule" for name in sorted(hidden)]
    if not routes and any(key.lower().endswith(".frontend.rule") for key in ignored):
        found.warnings.append("labels of Traefik 1 give no route in flota; keep running that Traefik, or add a route")
    else:
        found.warnings += [f"label {key} has no meaning here" for key in ignored]
    if not routes and not found.warnings and sections(labels, "http", "services"):
        found.warnings.append("the labels for Traefik have no router with a rule, so there is no route")
    return found


def _for_traefik(labels: Mapping[str, str]) -> dict[str, str]:
    return {key: value for key, value in labels.items() if key[:8].lower() == "traefik."}


def _unknown(labels: Mapping[str, str]) -> Iterator[str]:
    yield from (key for key in sorted(labels) if _MISTYPED.match(key))
    known = re.compile(f"{_SERVICE_OPTION.pattern}|{_OTHER_SERVICE_OPTION.pattern}")
    for protocol in ("http", "tcp"):
        yield from _other_options(protocol, "routers", sections(labels, protocol, "routers"), _ROUTER_OPTION)
        yield from _other_options(protocol, "services", sections(labels, protocol, "services"), known)


def _other_options(protocol: str, kind: str, found: Sections, known: re.Pattern[str]) -> Iterator[str]:
    for name, options in found.items():
        yield from (f"traefik.{protocol}.{kind}.{name}.{key}" for key in options if not known.fullmatch(key))


def _base(name: str, options: Mapping[str, str], services: Sections, protocol: str, usual_port: int) -> HttpRoute:
    """Return a route with the settings that all alternatives of a router's rule share."""
    route = HttpRoute(allowed=[LATCH], port=usual_port)
    router = route.router
    router.name = name[:200]
    router.priority = len(options.get("rule", "").encode())
    # A `tls` label without a value enables TLS.
    router.tls = is_true(options.get("tls", "false") or "true") or any(key.startswith("tls.") for key in options)
    if protocol == "tcp":
        passes = is_true(options.get("tls.passthrough", ""))
        route.protocol = HttpRoute.PROTOCOL_PASSTHROUGH if passes else HttpRoute.PROTOCOL_TCP
    bare = HttpRoute.FromString(route.SerializeToString())
    router.entry_points.extend(split_list(options.get("entrypoints", "")))
    router.middlewares.extend(split_list(options.get("middlewares", "")))
    router.tls_options = options.get("tls.options", "")
    try:
        if not re.fullmatch(r"[-+]?[0-9]{1,19}", priority := options.get("priority", "0")):
            raise BadValue(priority, "the priority is no number")
        router.priority = bare.router.priority = max(-(1 << 62), min(int(priority), 1 << 62)) or router.priority
        _set_service(route, options.get("service", ""), services)
    except BadValue as error:
        router.closed = str(error)[-300:]
    try:
        check_route(route)
    except SpecError as error:
        bare.router.closed = str(error)[-300:]
        return bare
    return route


def _set_service(route: HttpRoute, reference: str, services: Sections) -> None:
    name, _, provider = reference.partition("@")
    if reference == "noop@internal":
        # Such a router only redirects. The managers deny any request that gets past its middlewares.
        route.router.middlewares.append(reference)
        return
    if provider == "internal":
        raise BadValue(reference, "that is a part of Traefik itself")
    if not name and len(services) > 1:
        raise BadValue(", ".join(services), "the router has to say which of these services it leads to")
    if name and (name not in services or provider not in ("", "docker", "swarm")):
        raise BadValue(reference, "there is no such service in the labels")
    options = services.get(name) or next(iter(services.values()), {})
    if other := next((key for key in options if not key.startswith("loadbalancer.") or key.endswith(".url")), ""):
        raise BadValue(other, "requests can only go to the service's own tasks")
    if port := options.get("loadbalancer.server.port"):
        route.port = port_number(port, port)
    if route.protocol in BY_SERVER_NAME:
        return
    scheme = options.get("loadbalancer.server.scheme", "http").lower()
    if scheme not in _PROTOCOLS:
        raise BadValue(scheme, f"the scheme is not one of {', '.join(_PROTOCOLS)}")
    route.protocol = _PROTOCOLS[scheme]
    switches = ("loadbalancer.sticky", "loadbalancer.sticky.cookie")
    if any(
        key.startswith(switches[0]) and (key not in switches or is_true(setting)) for key, setting in options.items()
    ):
        route.sticky_cookie = options.get("loadbalancer.sticky.cookie.name", _COOKIE)


def _alternatives(base: HttpRoute, rule: str, labels: Mapping[str, str], warnings: list[str]) -> Iterator[HttpRoute]:
    """A route for each alternative of the rule."""
    name = base.router.name
    try:
        if not rule.strip():
            raise BadValue(rule, "it has no rule")
        alternatives = parse_rule(rule)
    except BadValue as error:
        # Close every host that the invalid rule names, regardless of its other conditions.
        unknown = Unknown(f"invalid rule {error}" if rule.strip() else error.allowed)
        alternatives = [(condition, unknown) for condition in _hosts_in([rule])] if rule.strip() else []
        if not alternatives:
            warnings.append(f"router {name} gives no route: {unknown.why}")
    for alternative in alternatives:
        route = _route(base, alternative)
        if isinstance(route, str):
            warnings.append(f"router {name} gives no route for {route}")
        elif route.host or route.router.closed == base.router.closed:
            yield route
        else:
            # The route names no host, and its unsupported matcher was dropped. Restrict it to this service's hosts, or
            # it would answer 403 for the hosts of all services.
            hosts = _hosts_in(labels.values())
            warnings += [] if hosts else [f"router {name} gives no route: {route.router.closed}"]
            narrowed = (_route(base, (host, *alternative)) for host in hosts)
            yield from (one for one in narrowed if not isinstance(one, str))


def _hosts_in(rules: Iterable[str]) -> list[RouteCondition]:
    hosts = {host.lower().removesuffix(".") for rule in rules for host in _HOST_IN_RULE.findall(rule)}
    return [RouteCondition(kind=RouteCondition.KIND_HOST, value=host) for host in sorted(filter(is_host, hosts))]


def _route(base: HttpRoute, alternative: Alternative) -> HttpRoute | str:
    """Build the route for one alternative. If that is impossible, return a description of the alternative."""
    route = copy.deepcopy(base)
    router = route.router
    for condition in alternative:
        if isinstance(condition, Unknown):
            router.closed = condition.why[-300:]
            continue
        is_own_host = condition.kind == RouteCondition.KIND_HOST and not condition.negated
        if is_own_host and not is_host(condition.value):
            return f"{condition.value[:80]!r}, which is no host name"
        try:
            check_condition(condition)
        except SpecError as error:
            router.closed = str(error)[-300:]
            continue
        if is_own_host and not route.host:
            route.host = condition.value
        elif len(router.conditions) == MAX_CONDITIONS:
            router.closed = f"an alternative of its rule has more than {MAX_CONDITIONS} conditions"
        elif (condition.kind, condition.value, condition.negated) != (RouteCondition.KIND_PATH_PREFIX, "/", False):
            router.conditions.append(condition)
    paths = [one.value.rstrip("/") for one in router.conditions if one.kind in _PATHS and not one.negated]
    route.path = max(filter(is_path, paths), key=len, default="")
    if route.protocol in BY_SERVER_NAME:
        if not route.host or not router.tls:
            return "TCP without a TLS server name: publish the port instead"
        if router.conditions:
            router.closed = "a TCP router can only match by HostSNI"
        route.path = ""
        del router.conditions[:]
    return route
