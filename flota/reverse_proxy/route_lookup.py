"""The rules by which HAProxy finds a request's route and stores its backend's name in `txn.route`. Pure.

Routes are looked up in a map by host and path (`/api` matches /api and /api/…, never /apiary). Routers from Traefik's
labels are tried by priority: those for a plain host through a map, the others one by one. Each rule slows every request
a little, so only rules that can match are written. flota.specs.routing.matching implements the same choice.

If routes depend on the path, the path is normalized first (RFC 3986, 6.2.2), and the backend gets the normalized form.
Backends may treat more spellings as equal: other case, `%2F`, `\\`, `;parameters`. If a service protects only some
paths, a request is therefore looked up again with this loose normalization. It is refused if the second lookup finds an
access check that the first one bypassed.
"""

import re
from collections.abc import Callable, Iterable, Iterator, Mapping
from urllib.parse import unquote_to_bytes

from flota.reverse_proxy.files import Files, decidable, digest, limited
from flota.reverse_proxy.model import Target
from flota.specs.routing.reverse_proxy import DASHBOARD
from flota.specs.routing.route_order import (
    GUARDS,
    LIMITS,
    is_guarded,
    normal_path,
    rank,
    resolution_of,
    router_order,
    tls_of_hosts,
)
from flota.specs.routing.route_patterns import literal, translate
from flota.v1.routes_pb2 import HttpRoute, Resolution, RouteCondition

_PATHS = (RouteCondition.KIND_PATH, RouteCondition.KIND_PATH_PREFIX, RouteCondition.KIND_PATH_REGEX)
_QUERIES = (RouteCondition.KIND_QUERY, RouteCondition.KIND_QUERY_REGEX)
_REGEXES = (
    RouteCondition.KIND_HOST_REGEX, RouteCondition.KIND_PATH_REGEX, RouteCondition.KIND_HEADER_REGEX,
    RouteCondition.KIND_QUERY_REGEX,
)  # fmt: skip
# Matches Host values that a map lookup or the backend could mistake for a different host or for a path.
_BAD_HOST = r"'[/\\@,*%?#;]|^[^[]*:.*[^0-9]'"
DOT_SEGMENT = r"'/\.\.?(/|$)'"
_LOOSE = r"'path,url_dec,lower,regsub(\x5c,/,g),regsub(;[^/]*,,g),regsub(//+,/,g),regsub([^!-~],_,g)'"
_ODD = "{ var(txn.odd) -m found }"
_NO_ROUTER = 1 << 30
# The map from hosts and paths to backends.
PLACES = "places"


class Lookup:
    """Writes the frontend's route lookup for `targets`, which are keyed by backend name."""

    def __init__(self, targets: Mapping[str, Target], files: Files) -> None:
        self._targets, self._files = targets, files
        routes = {name: target.route for name, target in targets.items()}
        self._own = {name: route for name, route in routes.items() if not route.HasField("router")}
        routers = ((name, route) for name, route in routes.items() if route.HasField("router"))
        self._routers = sorted(routers, key=lambda one: router_order(one[1]))
        self._acls: dict[tuple[str, ...], str] = {}

    def lines(self) -> list[str]:
        """Return the frontend's ACLs and rules."""
        rules = [
            f"deny deny_status 400 if {{ req.fhdr(host) -m reg {_BAD_HOST} }}",
            "set-var(txn.name) req.fhdr(host),host_only,lower,rtrim(.)",
            *self._find_dashboard(),
        ]
        if self._routers or any(route.host.startswith("*") for route in self._own.values()):
            rules.append("set-var(txn.wild) var(txn.name),regsub(^[^.]*,*)")
        by_path = [route for route in self._own.values() if route.path] + [route for _, route in self._routers]
        rules += self._normalize(by_path) if by_path else []
        rules += ["set-var(txn.path) path", *self._find("txn.route", ""), *self._host_tls(), *self._find_loosely()]
        if by_path:
            # Restore the original query: normalization changed it too, which would break signed URLs.
            rules.append("set-query %[var(txn.query)] if { var(txn.query) -m found }")
        acls = [f"acl {name} {test}" for tests, name in self._acls.items() for test in tests]
        return acls + [f"http-request {rule}" for rule in rules]

    def _find_dashboard(self) -> Iterator[str]:
        """Match the dashboard's host first. `allow` skips all later rules, so no wildcard router can intercept it."""
        for name, target in self._targets.items():
            if target.service_id == DASHBOARD:
                is_its_host = f"{{ var(txn.name) -m str {target.route.host} }}"
                yield _rule(f"set-var(txn.route) str({name})", is_its_host)
                yield _rule("allow", is_its_host)

    def _acl(self, *tests: str) -> str:
        """Return the name of an ACL that matches if any of the tests does."""
        return self._acls.setdefault(tests, f"c{len(self._acls)}")

    def _hosts(self, hosts: Iterable[str]) -> str:
        """Return an ACL that matches requests to these route hosts."""
        hosts = sorted(set(hosts))
        if "" in hosts:
            return "TRUE"
        variables = sorted({"wild" if host.startswith("*") else "name" for host in hosts})
        return self._acl(*(f"var(txn.{variable}) -m str -f {self._files.lines(hosts)}" for variable in variables))

    def _normalize(self, routes: list[HttpRoute]) -> list[str]:
        hosts = self._hosts(route.host for route in routes)
        by_query = any(one.kind in _QUERIES for route in routes for one in route.router.conditions)
        odd = self._acl(r"path -m reg '%|//|/\.'", *(["query -m sub %"] if by_query else []))
        # Use `strict`: without it, HAProxy 2.6 runs the wrong normalizer when the rule has a condition.
        normalizers = (
            "percent-decode-unreserved strict", "percent-to-uppercase strict", "path-strip-dot", "path-merge-slashes",
            "path-strip-dotdot full",
        )  # fmt: skip
        return [
            f"deny deny_status 400 if {hosts} !{{ url -m reg '^(/|\\*$|(?i)https?://[^/?]*/)' }}",
            f"set-var(txn.odd) path if {hosts} {odd}",
            f"set-var(txn.query) query if {_ODD}",
            # A stray % is an error in the path, but not in the query.
            f"set-var(txn.new) 'query,regsub(\"%(?![0-9A-Fa-f]{{2}})\",%25,g)' if {_ODD}",
            "set-query %[var(txn.new)] if { var(txn.query) -m found }",
            # Like Traefik, read /a/b/.. as /a, not as /a/.
            f"set-path %[path]/ if {_ODD} {{ path -m reg -i '/(\\.|%2e){{1,2}}$' }}",
            *(f"normalize-uri {normalizer} if {_ODD}" for normalizer in normalizers),
            "set-path %[path,rtrim(/)] if { var(txn.odd) -m reg '[^/]$' } { path -m reg './$' }",
        ]

    def _find(self, result: str, only: str) -> Iterator[str]:
        """Yield rules that find the route for `txn.path`, and store its backend's name in the variable `result`.

        For the lookup with loose normalization, `only` is the condition under which the rules run. Otherwise it is "".
        """
        spell: Callable[[str], str] = _loose if only else str
        places = {
            f"{one.host or '*'}{one.path and spell(normal_path(one.path))}/": name for name, one in self._own.items()
        }
        lookup = f"concat(,txn.path,/),map_beg({self._files.growing_map('loose' if only else PLACES, places)})"
        hosts, missing = {route.host for route in self._own.values()}, ""
        for is_there, host in (
            (any(host[:1] not in "*" for host in hosts), "var(txn.name)"),
            (any(host.startswith("*") for host in hosts), "var(txn.wild)"),
            ("" in hosts, "str(*)"),
        ):
            if is_there:
                yield _rule(f"set-var({result}) {host},{lookup}", only, missing)
                missing = f"!{{ var({result}) -m found }}"
        if not self._routers:
            return
        yield from self._find_router(only)
        count = len(self._routers)
        names = {str(at): self._routers[at % count][0] for at in range(2 * count)}
        found = f"var(txn.best),map_str({self._files.map(names)})"
        yield _rule(f"set-var({result}) {found}", only, missing)
        if self._own:
            by_name = {name: rank(one.route) for name, one in self._targets.items()}
            ranks = f"map_str_int({self._files.growing_map('ranks', by_name)})"
            yield _rule(f"set-var(txn.rank) var({result}),{ranks}", only)
            yield _rule(f"set-var({result}) {found}", only, f"{{ {found},{ranks},sub(txn.rank) -m int gt 0 }}")

    def _find_router(self, only: str) -> Iterator[str]:
        """Yield rules that set `txn.best` to the position of the first matching router.

        Over HTTP, HTTPS-only routers rank after all others, because they only redirect.
        """
        plain: dict[str, int] = {}
        rules = []
        for index, (_, route) in enumerate(self._routers):
            resolution = resolution_of(route)
            positions = {"https": index} if resolution.https else {}
            if resolution.http or resolution.https:
                positions["http"] = index if resolution.http else index + len(self._routers)
            if route.host and not route.host.startswith("*") and not route.router.conditions:
                for scheme, at in positions.items():
                    plain[f"{scheme}:{route.host}"] = min(at, plain.get(f"{scheme}:{route.host}", at))
                continue
            host = self._hosts([route.host])
            tests = [self._condition(one, bool(only)) for one in route.router.conditions]
            for condition in route.router.conditions if positions else ():
                if condition.kind in _QUERIES:
                    # Programs differ in whether `;` separates parameters.
                    unclear = f"{{ query -m sub ; }} {{ urlp({condition.name}) -m found }}"
                    rules.append(_rule("deny deny_status 400", only, host, unclear))
                if condition.kind in _REGEXES:
                    sample, file = _sample(condition), self._files.lines([decidable(condition.value)])
                    decided = f"{sample} -m reg {'-i ' if only and condition.kind in _PATHS else ''}-f {file}"
                    rules.append(_rule("deny deny_status 400", only, host, f"{{ {sample} -m found }} !{{ {decided} }}"))
            ports = {"https": "{ ssl_fc }", "http": "!{ ssl_fc }"}
            if resolution.http and resolution.https:
                positions, ports = {"both": index}, {"both": ""}
            for scheme, at in positions.items():
                better = f"{{ var(txn.best) -m int gt {at} }}"
                rules.append(_rule(f"set-var(txn.best) int({at})", only, host, ports[scheme], better, *tests))
        key = "ssl_fc,iif(https,http),concat(:,txn.name)"
        yield _rule(f"set-var(txn.best) {key},map_str_int({self._files.map(plain)},{_NO_ROUTER})", only)
        yield from rules

    def _condition(self, condition: RouteCondition, loose: bool) -> str:
        kind, value, sample = condition.kind, condition.value, _sample(condition)
        negation = "!" if condition.negated else ""
        match kind:
            case RouteCondition.KIND_HOST:
                return negation + self._hosts([value])
            case RouteCondition.KIND_PATH | RouteCondition.KIND_PATH_PREFIX:
                method = "str" if kind == RouteCondition.KIND_PATH else "beg"
                value = _loose(value) if loose else value
            case RouteCondition.KIND_METHOD:
                method, value = "reg", f"^{literal(value)}$"
            case RouteCondition.KIND_CLIENT:
                method = "ip"
            case RouteCondition.KIND_QUERY if not value:
                sample, method, value = "query", "reg", f"(^|&){literal(condition.name)}=?(&|$)"
            case RouteCondition.KIND_HEADER | RouteCondition.KIND_QUERY:
                method, value = "reg", f"^{literal(value)}\\z"
            case _:
                method, value = "reg -i" if loose and kind in _PATHS else "reg", limited(translate(value).text)
        return negation + self._acl(f"{sample} -m {method} -f {self._files.lines([value])}")

    def _host_tls(self) -> Iterator[str]:
        """Enforce each host's TLS options (tls_of_hosts). Skip routes that answer every request with 403 anyway."""
        hosts = tls_of_hosts(route for _, route in self._routers)
        if max(hosts.values(), default=0) <= Resolution.TLS_USUAL:
            return
        routers = self._files.lines(name for name, route in self._routers if not resolution_of(route).closed)
        for host in ("wild", "name"):
            yield f"set-var(txn.tls) var(txn.{host}),map_str_int({self._files.map(hosts)}) if {{ ssl_fc }}"
        refusal = f"deny deny_status 403 if {{ var(txn.route) -m str -f {routers} }}"
        yield f"{refusal} {{ var(txn.tls) -m int {Resolution.TLS_CLOSED} }}"
        yield f"{refusal} {{ var(txn.tls) -m int {Resolution.TLS_MODERN} }} !{{ ssl_fc_protocol TLSv1.3 }}"

    def _find_loosely(self) -> Iterator[str]:
        routes = self._targets.items()
        with_options = ((name, one.route) for name, one in routes if not one.is_simple)
        guards = {name: _guards(route) for name, route in with_options if is_guarded(route, GUARDS | LIMITS)}
        guarding = {self._targets[name].service for name in guards}
        mixed = {one.service for _, one in routes if one.service in guarding and _has_path(one.route)}
        if not mixed:
            return
        owners = self._files.map({name: digest(one.service.encode()) for name, one in routes if one.service in mixed})
        only, guard = "{ var(txn.owner) -m found }", f"map_str({self._files.map(guards)},none)"
        yield f"set-var(txn.owner) var(txn.route),map_str({owners})"
        yield f"set-var(txn.path) {_LOOSE} if {only}"
        yield f"deny deny_status 400 if {only} {{ var(txn.path) -m reg {DOT_SEGMENT} }} || {only} {{ path -m sub %00 }}"
        yield from self._find("txn.loose", only)
        yield f"set-var(txn.guards) var(txn.route),{guard} if {only}"
        same_service = f"{{ var(txn.loose),map_str({owners}),strcmp(txn.owner) eq 0 }}"
        other_guards = (
            f"!{{ var(txn.loose),{guard} -m str none }} !{{ var(txn.loose),{guard},strcmp(txn.guards) eq 0 }}"
        )
        yield f"deny deny_status 403 if {only} {same_service} {other_guards}"


def _rule(action: str, *conditions: str) -> str:
    condition_text = " ".join(filter(None, conditions))
    return f"{action} if {condition_text}" if condition_text else action


def _sample(condition: RouteCondition) -> str:
    """Return the HAProxy sample fetch for a condition. Header and parameter names are words that need no quoting."""
    if condition.kind in _PATHS:
        return "var(txn.path)"
    if condition.kind in _QUERIES:
        return f"urlp({condition.name}),url_dec(1)"
    if condition.kind in (RouteCondition.KIND_HEADER, RouteCondition.KIND_HEADER_REGEX):
        return f"req.fhdr({condition.name})"
    return {RouteCondition.KIND_METHOD: "method", RouteCondition.KIND_CLIENT: "src"}.get(
        condition.kind, "var(txn.name)"
    )


def _loose(path: str) -> str:
    """Normalize a path in the same way as the _LOOSE expression."""
    text = re.sub(rb";[^/]*", b"", unquote_to_bytes(path).lower().replace(b"\\", b"/"))
    return re.sub(rb"[^!-~]", b"_", re.sub(rb"//+", b"/", text)).decode()


def _has_path(route: HttpRoute) -> bool:
    return bool(route.path) or any(condition.kind in _PATHS for condition in route.router.conditions)


def _guards(route: HttpRoute) -> str:
    """Return a digest of the route's access checks and limits."""
    resolution = resolution_of(route)
    steps = [step for step in resolution.steps if step.WhichOneof("kind") in GUARDS | LIMITS]
    return digest(b"".join([resolution.closed.encode(), *(step.SerializeToString() for step in steps)]))
