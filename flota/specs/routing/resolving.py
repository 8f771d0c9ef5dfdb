"""Computes the resolutions of a service's routes. Pure.

An unknown reference or an unsupported option closes the route. A closed route still matches its requests, and answers
them with 403.
"""

import copy
import re
from collections.abc import Iterable, Iterator, Mapping, Sequence
from urllib.parse import urlsplit

from flota.specs.errors import BadValue
from flota.specs.routing.catalog import Catalog, Scope, Source
from flota.specs.routing.matching import Request, has_regex, route_for
from flota.specs.routing.middlewares import ErrorPages, Options, error_pages, steps_of
from flota.specs.routing.reverse_proxy import (
    BY_SERVER_NAME,
    MAX_HEADER_BYTES,
    MIDDLEWARES,
    PURPOSE,
    USUAL_PORT,
    title_of,
)
from flota.specs.routing.route_order import GUARDS, is_guarded, normal_path, own_steps
from flota.specs.rules.routes import header_bytes
from flota.specs.syntax.traefik import is_true, left_to, routes_of_labels
from flota.v1.objects_pb2 import Service
from flota.v1.routes_pb2 import HttpRoute, Resolution, RouteStep

# Traefik's entry points may have any name. By convention, these names mean port 80 and port 443. A middleware config
# can define other names.
_HTTP = re.compile(r"(web|http)([-_]?(80|insecure|plain))?|insecure", re.IGNORECASE)
_HTTPS = re.compile(r"(web|http)[-_]?(secured?|ssl|tls|https|443)|https|secure|webs", re.IGNORECASE)
_MAX_STEPS, _DEEPEST_CHAIN = 50, 8
_NOOP = "noop@internal"
_NO_FILE = f"no config with the label {PURPOSE}={MIDDLEWARES} defines it"


def resolve(service: Service, catalog: Catalog) -> list[HttpRoute]:
    """Return resolved copies of the service's routes that the reverse proxy serves."""
    source = Source.of_service(service)
    routes, private = [], []
    for stored in service.spec.routes:
        if stored.HasField("router") and catalog.proxy:
            continue
        route = copy.deepcopy(stored)
        resolver = _Resolver(route, source, catalog)
        resolver.run()
        routes.append(route)
        if resolver.is_private:
            private.append(route)
    _compare_routers([route for route in routes if route.HasField("router")], private)
    return routes


def route_warnings(service: Service, routes: Sequence[HttpRoute], catalog: Catalog) -> list[str]:
    """Return the warnings for users about the service's resolved `routes`."""
    is_unserved = len(routes) < len(service.spec.routes) and not catalog.has_traefik
    lines = [left_to(catalog.proxy)] if is_unserved else []
    for route in routes:
        if route.resolution.closed:
            lines.append(f"route {title_of(route)} is closed (403): {route.resolution.closed}")
        lines += route.resolution.notes
    return list(dict.fromkeys(lines))


def label_warnings(service: Service, routes: Sequence[HttpRoute], catalog: Catalog) -> list[str]:
    """Return warnings about Traefik labels that the service's resolved `routes` do not implement."""
    found = routes_of_labels(service.spec)
    if catalog.proxy or not found.routes or any(route.HasField("router") for route in routes):
        return [] if catalog.proxy else found.warnings
    # Earlier releases dropped some access controls when they converted labels to routes.
    lines = []
    for labelled in found.routes:
        _Resolver(labelled, Source.of_service(service), catalog).run()
        instead = route_for(Request(True, labelled.host, normal_path(labelled.path or "/")), routes)
        if is_guarded(labelled) and instead is not None and not is_guarded(instead):
            lines.append(
                f"route {title_of(instead)} lacks the guard of router {labelled.router.name} in the labels: "
                "deploy the service again, or remove these labels"
            )
    return list(dict.fromkeys(lines))


def asks_a_service(routes: Iterable[HttpRoute]) -> bool:
    """Whether the resolved routes depend on which services are available for forward auth."""
    return any(one.resolution.closed or any(step.HasField("auth") for step in one.resolution.steps) for one in routes)


class _Resolver:
    """Fills in one route's resolution."""

    def __init__(self, route: HttpRoute, source: Source, catalog: Catalog) -> None:
        self._route, self._source, self._catalog = route, source, catalog
        self._result: Resolution = route.resolution
        self._kind = "tcp" if route.protocol in BY_SERVER_NAME else "http"
        self._seen = 0
        self._scope = Scope(source.stack, source.limits)
        # A step's position → the scope of its middleware.
        self._scopes: dict[int, Scope] = {}
        # Each `errors` middleware, and the number of steps before it.
        self._errors: list[tuple[str, ErrorPages, Scope, int]] = []
        # None of the router's entry points is a public port.
        self.is_private = False

    def run(self, locate: bool = True) -> None:
        """Resolve the route. With `locate=False`, the targets of forward auth steps are left unresolved."""
        route, result = self._route, self._result
        result.http = result.https = True
        try:
            if route.HasField("router"):
                self._router()
            elif (route.users or route.users_secret) and not route.plain and self._catalog.gets_certificate(route.host):
                # Other routes are redirected only once their certificate has arrived.
                result.steps.add(to_https=False)
            result.steps.extend(own_steps(route))
            if locate:
                for index, step in enumerate(result.steps):
                    if step.HasField("auth"):
                        self._locate(step.auth, self._scopes.get(index, self._scope))
                self._add_pages()
            self._check_size()
        except BadValue as error:
            result.closed = str(error)
            del result.steps[:]

    def _add_pages(self) -> None:
        """Apply the `errors` middlewares.

        Only one use is supported: replacing a forward auth service's denials with a page from that same service.
        """
        for reference, pages, scope, position in self._errors:
            asking = (step.auth for step in self._result.steps[position:] if step.HasField("auth"))
            own = [one for one in asking if self._catalog.has_pages(self._source, one.service_id, pages.service, scope)]
            for auth in own:
                auth.page = pages.path
                auth.page_statuses.clear()
                auth.page_statuses.update(pages.statuses)
            if not own or pages.statuses.keys() - {401, 402, 403}:
                what = "only replaces refusals of forwardAuth" if own else "has no meaning here"
                self._result.notes.append(f"middleware {reference}: errors {what}")

    def _locate(self, auth: RouteStep.Auth, scope: Scope) -> None:
        """Resolve a forward auth URL to a service, by the service's name or by one of its routes. Raises BadValue."""
        url = urlsplit(auth.url)
        host, secure = url.hostname or "", url.scheme == "https"
        if named := self._catalog.service_called(self._source, host, scope):
            auth.service_id, auth.port = named.id, url.port or (443 if secure else USUAL_PORT)
            auth.protocol = HttpRoute.PROTOCOL_HTTPS if secure else HttpRoute.PROTOCOL_HTTP
            return
        source, route = self._route_to(Request(secure, host, normal_path(url.path or "/"), url.query), scope)
        steps = route.resolution.steps
        # Reject a URL that leads to the protected service: many apps answer 200 for any path, admitting everyone.
        if (source.id == self._source.id and not route.path) or any(one.auth.url == auth.url for one in steps):
            raise BadValue(auth.url, f"it leads to {source.name}, which it is to guard")
        changes = route.redirect or any(one.HasField("strip") or one.HasField("rewrite") for one in steps)
        if changes or route.resolution.closed:
            raise BadValue(auth.url, f"its route is closed or changes the path: write http://{source.name}:PORT/PATH")
        auth.service_id, auth.port, auth.protocol = source.id, route.port or USUAL_PORT, route.protocol

    def _route_to(self, request: Request, scope: Scope) -> tuple[Source, HttpRoute]:
        """The resolved route that a request would take, and its service. Raises BadValue."""
        found = []
        for source, stored in self._catalog.routes_at(self._source, request.host, scope):
            # Skip routes with a regex: a user's pattern could run long enough to block the manager.
            if request.path.startswith(normal_path(stored.path)) and not has_regex(stored):
                route = HttpRoute.FromString(stored.SerializeToString())
                _Resolver(route, source, self._catalog).run(locate=False)
                found.append((source, route))
        chosen = route_for(request, (route for _, route in found))
        if chosen is None:
            allowed = "no such service can be asked: it needs a route, if only @auth, and must not sleep"
            raise BadValue(request.host, allowed)
        return next(one for one in found if one[1] is chosen)

    def _check_size(self) -> None:
        all_headers = [step.headers for step in self._result.steps]
        sizes = header_bytes(one.request for one in all_headers), header_bytes(one.response for one in all_headers)
        if self._route.HasField("router") and max(sizes) > MAX_HEADER_BYTES:
            raise BadValue(max(sizes), f"its headers may have {MAX_HEADER_BYTES} bytes together")

    def _router(self) -> None:
        router = self._route.router
        entries = self._entry_points()
        if self._result.https and self._route.protocol != HttpRoute.PROTOCOL_PASSTHROUGH:
            # Fail closed until the TLS options have been read successfully.
            self._result.tls = Resolution.TLS_CLOSED
            inherited = {settings["http.tls.options"] for settings in entries if settings.get("http.tls.options")}
            for reference in [router.tls_options] if router.tls_options else sorted(inherited) or [""]:
                self._tls_options(reference)
            self._result.tls = Resolution.TLS_MODERN if self._result.steps else Resolution.TLS_USUAL
        if router.closed:
            raise _Closed(router.closed)
        tls_steps = len(self._result.steps)
        if self._result.http and any(key.startswith("http.redirections.") for settings in entries for key in settings):
            self._result.steps.add(to_https=True)
        first = [one for settings in entries for one in settings.get("http.middlewares", "").replace(",", " ").split()]
        for reference in dict.fromkeys(first):
            self._middleware(reference, "", Scope(self._source.stack), 0)
        for reference in router.middlewares:
            self._middleware(reference, "", self._scope, 0)
        is_for_tcp = (one.HasField("allow") and not one.HasField("forwarded") for one in self._result.steps[tls_steps:])
        if self._kind == "tcp" and not all(is_for_tcp):
            raise _Closed("a TCP router can only have ipAllowList, without ipStrategy")

    def _in_file(self, kind: str, name: str) -> Mapping[str, str] | None:
        found = self._catalog.in_file(self._source, kind, name)
        return found.options if found is not None else None

    def _default_entry_points(self) -> list[str]:
        """Return the entry points of a router that names none: all of them, unless a config marks some `asDefault`."""
        names = self._catalog.entry_points(self._source)
        marked = [name for name in names if is_true((self._in_file("entry point", name) or {}).get("asdefault", ""))]
        return marked or list(dict.fromkeys(("web", "websecure", *names)))

    def _entry_points(self) -> list[Mapping[str, str]]:
        """Set the route's ports and return its entry points' options. By convention, port 443 always has TLS."""
        router, result = self._route.router, self._result
        ports: dict[str, int] = {}
        entries = []
        for name in router.entry_points or self._default_entry_points():
            settings = self._in_file("entry point", name) or {}
            usual = ":80" if _HTTP.fullmatch(name) else ":443" if _HTTPS.fullmatch(name) else ""
            # An entry point bound to a single address is not public, so it does not match.
            address = re.fullmatch(r"(?:0\.0\.0\.0|\[::\])?:(80|443)(?:/tcp)?", settings.get("address", usual))
            ports[name] = int(address[1]) if address else 0
            entries += [settings] if address else []
        others = ", ".join(name for name, port in ports.items() if not port)
        if not any(ports.values()):
            self.is_private = True
            raise _Closed(f"its entry point {others} is not known as port 80 or 443")
        if others and router.entry_points:
            result.notes.append(f"router {router.name} does not answer on its entry point {others}")
        result.http, result.https = 80 in ports.values() and not router.tls, 443 in ports.values()
        if not result.http and not result.https:
            result.notes.append(f"router {router.name} gets no request: it needs TLS, and has only port 80")
        return entries if self._kind == "http" else []

    def _tls_options(self, reference: str) -> None:
        name = reference.partition("@")[0] or "default"
        options = self._in_file("tls", name)
        if options is None and name != "default":
            raise BadValue(f"tls.options={reference}", _NO_FILE)
        options = options or {}
        if (
            options.get("clientauth.clientauthtype", "NoClientCert") != "NoClientCert"
            or "clientauth.cafiles" in options
        ):
            raise BadValue(f"tls.options={name}", "client certificates are not supported")
        if options.get("minversion") == "VersionTLS13":
            self._result.steps.add(name=name, modern_tls=True)
        if ignored := sorted(options.keys() - {"", "minversion", "snistrict", "clientauth.clientauthtype"}):
            self._result.notes.append(f"TLS options {name}: {', '.join(ignored)} has no meaning here")

    def _middleware(self, reference: str, provider: str, scope: Scope, depth: int) -> None:
        """Add a middleware's steps. A name without a provider inherits the provider of the enclosing chain."""
        self._seen += 1
        if depth > _DEEPEST_CHAIN or self._seen > _MAX_STEPS:
            raise BadValue(reference, f"chains may be {_DEEPEST_CHAIN} deep, and have {_MAX_STEPS} middlewares")
        if reference == _NOOP:
            # An empty allow list denies every request.
            self._result.steps.add(name=reference).allow.SetInParent()
            return
        name, _, suffix = reference.partition("@")
        provider = suffix or provider
        if provider == "file":
            found = self._catalog.in_file(self._source, self._kind, name)
        elif provider in ("", "docker", "swarm"):
            found = self._catalog.in_labels(self._source, self._kind, name, scope)
        else:
            raise BadValue(reference, "middlewares come from labels, or from a config (@file)")
        if found is None:
            raise BadValue(f"{name}@file", _NO_FILE)
        ignored: list[str] = []
        try:
            options = Options(found.options, bool(self._catalog.trusted_proxies))
            chained = options.items("middlewares", needed=True) if options.kind == "chain" else []
            if options.kind == "errors" and (pages := error_pages(options)):
                self._errors.append((reference, pages, found.scope, len(self._result.steps)))
                return
            steps = [] if chained else steps_of(options, ignored)
            for step in steps:
                step.name = reference
                if file := step.password.users_secret:
                    step.password.users_secret = self._catalog.users_secret(self._source, file, found.scope)
        except ValueError as error:
            raise _Closed(f"middleware {reference}: {error}") from None
        for step in steps:
            self._scopes[len(self._result.steps)] = found.scope
            self._result.steps.append(step)
        self._result.notes.extend(f"middleware {reference}: {option} has no meaning here" for option in ignored)
        for inner in chained:
            self._middleware(inner, provider, found.scope, depth + 1)


class _Closed(BadValue):
    """An error that makes the route refuse requests. Its message does not start with the invalid value."""

    def __init__(self, why: str) -> None:
        super().__init__("", why)
        self.args = (why,)


def _compare_routers(routes: Sequence[HttpRoute], private: Sequence[HttpRoute]) -> None:
    """Adjust a service's routers that serve the same host on different entry points."""
    secure: dict[str, list[HttpRoute]] = {}
    for route in routes:
        if route.resolution.https:
            secure.setdefault(route.host, []).append(route)
    for route in routes:
        result, twins = route.resolution, secure.get(route.host, ())
        if route in private:
            # This router has only private entry points, such as one for a VPN. If a public router has the same rule,
            # disable this router, so that its 403 does not shadow the public one.
            public = (one for one in twins if one.router.entry_points and not one.resolution.closed)
            if any(one.router.conditions == route.router.conditions for one in public):
                result.notes.append(f"router {route.router.name} gets no request: {result.closed}")
                result.http, result.https, result.closed = False, False, ""
        elif result.http and not result.closed and not _redirects(result):
            # Redirect to HTTPS if the host's HTTPS router has an access check that this HTTP router lacks. Such setups
            # usually rely on a redirect in Traefik's static configuration, which the labels do not show.
            own = set(_guards(result))
            if any(set(_guards(one.resolution)) - own for one in twins if not one.resolution.http):
                result.steps.insert(0, RouteStep(to_https=True))
                result.notes.append(f"router {route.router.name} redirects to HTTPS, where its host has a guard")


def _redirects(result: Resolution) -> bool:
    return any(step.HasField("to_https") for step in result.steps)


def _guards(result: Resolution) -> Iterator[str]:
    if result.closed:
        yield result.closed
    yield from (step.name for step in result.steps if step.WhichOneof("kind") in GUARDS - {"modern_tls"})
