"""Converts services' Traefik labels to routes of the front door. Pure.

Supported are routers' rules of Host, Path and PathPrefix, entry points, the service's port, scheme and sticky cookie,
and the middlewares redirectScheme, stripPrefix, basicAuth, headers and chain (Traefik's reference for Docker, v2, v3).
Everything else is reported. A router with an unsupported option that may restrict access is left out.
"""

from __future__ import annotations

import re
from collections.abc import Iterable, Iterator, Mapping
from dataclasses import dataclass, field

from flota.specs.errors import BadValue, SpecError
from flota.specs.rules.routes import check_route
from flota.specs.syntax.ports import port_number
from flota.v1.front_door import place_of
from flota.v1.routes_pb2 import HttpRoute

_ROUTERS, _SERVICES, _MIDDLEWARES = (f"traefik.http.{kind}." for kind in ("routers", "services", "middlewares"))
# Entry points may have any name; these usually mean the one without TLS.
_WITHOUT_TLS = {"web", "http", "insecure"}
_COOKIE = "flota"
# Middlewares that can be ignored safely, as they do not restrict access.
_HARMLESS = {"buffering", "circuitbreaker", "compress", "contenttype", "errors", "inflightreq", "ratelimit", "retry"}
# Labels that are supported, or that have no effect here.
_KNOWN = re.compile(
    r"traefik\.(enable|(docker|swarm)\..+|tags|constraint-label[\w-]*|http\.(middlewares\..+"
    r"|routers\.[^.]+\.(entrypoints|middlewares|rule|rulesyntax|service|tls(\..+)?)"
    r"|services\.[^.]+\.loadbalancer\.(passhostheader|server\.(port|scheme)|sticky(\.cookie(\.\w+)?)?)))"
)
_TOKEN = re.compile(r"\s*(?:(&&|\|\||[!(),])|`([^`]*)`|\"([^\"]*)\"|([A-Za-z]+))\s*")
# Conditions that must all hold: matchers, each with a value.
Way = tuple[tuple[str, str], ...]


@dataclass
class Labels:
    """Routes, and warnings about unsupported labels."""

    routes: list[HttpRoute] = field(default_factory=list)
    warnings: list[str] = field(default_factory=list)


def middlewares_in(services: Iterable[Mapping[str, str]]) -> dict[str, str]:
    """The labels that define middlewares, of all services together."""
    entries = ((key.lower(), value) for labels in services for key, value in labels.items())
    return {key: value for key, value in entries if key.startswith(_MIDDLEWARES)}


def read_labels(labels: Mapping[str, str], middlewares: Mapping[str, str] | None = None) -> Labels:
    """The routes of a service with these labels. `middlewares` are those that other services define."""
    found = Labels()
    own = {key.lower(): value for key, value in labels.items() if key.lower().startswith("traefik.")}
    if own.get("traefik.enable", "").lower() == "false":
        return found
    shared = {**(middlewares or {}), **middlewares_in([labels])}
    found.warnings += [f"label {key} has no meaning here" for key in sorted(own) if not _KNOWN.fullmatch(key)]
    names = sorted({key.removeprefix(_ROUTERS).partition(".")[0] for key in own if key.startswith(_ROUTERS)})
    routes: dict[str, HttpRoute] = {}
    only_redirect: set[str] = set()
    for name in names:
        if own.get(f"{_ROUTERS}{name}.service", "").endswith("@internal"):
            # Traefik's own dashboard.
            continue
        try:
            router = _Router(name, own, shared, found.warnings)
            for route in router.routes():
                check_route(route)
                _join(routes, only_redirect, route, router.redirects)
        except BadValue as error:
            found.warnings.append(f"router {name} of the labels is left out: {error}")
        except SpecError as error:
            found.warnings.append(f"router {name} of the labels is left out: {error}")
    # Drop routes that only redirect to https where no router serves it: their target is unknown.
    found.routes = [route for place, route in routes.items() if place not in only_redirect]
    return found


def _join(routes: dict[str, HttpRoute], only_redirect: set[str], route: HttpRoute, redirects: bool) -> None:
    """Merge two routers for the same host and path: one with TLS, and one without, which often only redirects."""
    place = place_of(route)
    there = routes.get(place)
    if there is None or place in only_redirect:
        routes[place] = route
        only_redirect.discard(place)
        if redirects:
            only_redirect.add(place)
    elif not redirects:
        there.plain |= route.plain


class _Router:
    """One router of the labels. Raises BadValue for unsupported options."""

    def __init__(self, name: str, own: Mapping[str, str], shared: Mapping[str, str], warnings: list[str]) -> None:
        self._own, self._shared, self._warnings = own, shared, warnings
        said = {key.removeprefix(f"{_ROUTERS}{name}."): value for key, value in own.items()
                if key.startswith(f"{_ROUTERS}{name}.")}  # fmt: skip
        self._rule = said.get("rule", "")
        self._base = HttpRoute()
        self._prefixes: list[str] = []
        self.redirects = False
        entries = set(_list(said.get("entrypoints", "").lower()))
        has_tls = any(key.partition(".")[0] == "tls" and value.lower() != "false" for key, value in said.items())
        self._base.plain = bool(entries & _WITHOUT_TLS) if entries else not has_tls
        self._set_service(said.get("service", "").lower())
        for middleware in _list(said.get("middlewares", "")):
            self._apply(middleware.lower())

    def routes(self) -> Iterator[HttpRoute]:
        """One route for each alternative of the rule."""
        for way in _ways(self._rule):
            route = HttpRoute()
            route.CopyFrom(self._base)
            for matcher, value in way:
                match matcher:
                    case "host" if not route.host:
                        route.host = value.lower()
                    case "path" | "pathprefix" if not route.path:
                        route.path = value.rstrip("/")
                    case _:
                        raise BadValue(self._rule, f"{matcher} is not understood there")
            if self._prefixes and not {route.path, f"{route.path}/"} & set(self._prefixes):
                raise BadValue(",".join(self._prefixes), "stripPrefix can only take away the path of the rule")
            route.strip_path = bool(self._prefixes)
            yield route

    def _set_service(self, name: str) -> None:
        names = sorted(
            {key.removeprefix(_SERVICES).partition(".")[0] for key in self._own if key.startswith(_SERVICES)}
        )
        name = name.partition("@")[0] or (names[0] if len(names) == 1 else "")
        if not name and names:
            raise BadValue(", ".join(names), "the router has to say which of these services it leads to")
        if name and name not in names:
            raise BadValue(name, "there is no such service in the labels")
        start = f"{_SERVICES}{name}.loadbalancer."
        if port := self._own.get(f"{start}server.port"):
            self._base.port = port_number(port, port)
        scheme = self._own.get(f"{start}server.scheme", "http").lower()
        if scheme not in ("http", "h2c"):
            raise BadValue(scheme, "programs are spoken to in http or h2c")
        self._base.protocol = HttpRoute.PROTOCOL_H2C if scheme == "h2c" else HttpRoute.PROTOCOL_HTTP
        if any(key.startswith(f"{start}sticky") and value.lower() != "false" for key, value in self._own.items()):
            self._base.sticky_cookie = self._own.get(f"{start}sticky.cookie.name", _COOKIE)

    def _apply(self, name: str) -> None:
        name, _, provider = name.partition("@")
        start = f"{_MIDDLEWARES}{name}."
        said = {key.removeprefix(start): value for key, value in self._shared.items() if key.startswith(start)}
        if not said or provider not in ("", "docker", "swarm"):
            raise BadValue(name, "there is no such middleware in the labels")
        for key, value in sorted(said.items()):
            kind, _, option = key.partition(".")
            match kind, option.partition(".")[0]:
                case "chain", "middlewares":
                    for one in _list(value):
                        if one.lower() != name:
                            self._apply(one.lower())
                case "redirectscheme", "scheme" if value.lower() == "https":
                    self.redirects, self._base.plain = True, False
                case "redirectscheme", "permanent" | "port":
                    pass
                case "stripprefix", "prefixes":
                    self._prefixes += _list(value)
                case "stripprefix", "forceslash":
                    pass
                case "basicauth", "users":
                    self._base.users.extend(_list(value))
                case "basicauth", "realm" | "removeheader":
                    pass
                case "ipallowlist" | "ipwhitelist", "sourcerange":
                    self._base.allowed.extend(_list(value))
                case "ratelimit", "average" if value.isdigit() and "period" not in str(sorted(said)):
                    self._base.max_requests = int(value)
                case "buffering", "maxrequestbodybytes" if value.isdigit():
                    self._base.max_body_bytes = int(value)
                case "headers", "customrequestheaders" | "customresponseheaders" as which:
                    header = option.partition(".")[2]
                    field = "request_headers" if which == "customrequestheaders" else "response_headers"
                    getattr(self._base, field)[header] = value
                case ("headers", _) | (_, _) if kind == "headers" or kind in _HARMLESS:
                    self._warnings.append(f"label {start}{key} has no meaning here")
                case _:
                    raise BadValue(f"{name}: {key}", "this middleware is not understood")


def _list(text: str) -> list[str]:
    return [one.strip() for one in text.split(",") if one.strip()]


def _ways(rule: str) -> list[Way]:
    """A rule as a list of alternatives. Raises BadValue."""
    tokens: list[tuple[str, str]] = []
    at = 0
    while at < len(rule):
        found = _TOKEN.match(rule, at)
        if found is None:
            raise BadValue(rule, f"{rule[at : at + 10]!r} is not understood there")
        sign, quoted, double, word = found.groups()
        tokens.append((sign, "") if sign else ("word", word.lower()) if word else ("text", quoted or double or ""))
        at = found.end()
    tokens.append(("end", ""))
    reader = _Reader(rule, tokens)
    ways = reader.either()
    reader.expect("end")
    if len(ways) > 100:
        raise BadValue(rule[:60], "it has more than 100 ways to be fulfilled")
    return ways


class _Reader:
    """Reads tokens from the left: || binds less than &&."""

    def __init__(self, rule: str, tokens: list[tuple[str, str]]) -> None:
        self._rule, self._tokens = rule, tokens

    def expect(self, kind: str) -> str:
        found, text = self._tokens.pop(0) if self._tokens else ("end", "")
        if found != kind:
            raise BadValue(
                self._rule, f"{text or found!r} is not understood there" if found != "end" else "it breaks off"
            )
        return text

    def either(self) -> list[Way]:
        ways = self._both()
        while self._tokens[0][0] == "||":
            self.expect("||")
            ways += self._both()
        return ways

    def _both(self) -> list[Way]:
        ways = self._one()
        while self._tokens[0][0] == "&&":
            self.expect("&&")
            others = self._one()
            if len(ways) * len(others) > 1000:
                raise BadValue(self._rule[:60], "it has too many ways to be fulfilled")
            ways = [(*one, *other) for one in ways for other in others]
        return ways

    def _one(self) -> list[Way]:
        if self._tokens[0][0] == "(":
            self.expect("(")
            ways = self.either()
            self.expect(")")
            return ways
        matcher = self.expect("word")
        self.expect("(")
        values = [self.expect("text")]
        while self._tokens[0][0] == ",":
            self.expect(",")
            values.append(self.expect("text"))
        self.expect(")")
        return [((matcher, value),) for value in values]
