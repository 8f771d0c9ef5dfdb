"""Checks the routes of a stack's operator: the requests that they match, and the auth services and user lists they use.

Only additions are checked. A service's existing routes were set by a user who had the right.
"""

from collections.abc import Iterator
from urllib.parse import urlsplit

from flota.manager.access.permissions import acting_for, may_change, may_use, not_own, sharing_advice, stack_of
from flota.manager.store import Transaction
from flota.manager.store.claims import auth_hosts, overlapping_hosts
from flota.manager.store.versions import secret_in_effect
from flota.rpc.auth.callers import Caller
from flota.specs.routing.middlewares import list_items
from flota.specs.routing.reverse_proxy import BY_SERVER_NAME, place_of
from flota.specs.routing.route_order import normal_path, rank
from flota.specs.rules.routes import route_key
from flota.specs.syntax.traefik import is_enabled, sections, traefik_labels
from flota.v1.objects_pb2 import Service
from flota.v1.routes_pb2 import HttpRoute, RouteCondition
from flota.v1.specs_pb2 import ServiceSpec
from flota.v1.types_pb2 import Annotations


def check_routes(tx: Transaction, caller: Caller, spec: ServiceSpec, before: ServiceSpec | None) -> None:
    """Refuse a new route on another stack's host, unless it lies within one of the caller's routes.

    Raises PermissionDenied.
    """
    kept = set(map(route_key, before.routes)) if before is not None else set()
    new = [route for route in spec.routes if route_key(route) not in kept and not route.auth_only]
    if not new:
        return
    stacks = sorted({"", *map(str, tx.services.keys_in("stack"))})
    own_stacks = [stack for stack in stacks if may_change(caller, stack)]
    other_stacks = [stack for stack in stacks if not may_change(caller, stack)]
    for route in new:
        others = [found for found in _routes_near(tx, other_stacks, route) if not may_use(caller, found[1])]
        if not others:
            continue
        own = (one for one, _ in _routes_near(tx, own_stacks, route))
        granted = max((rank(one) for one in own if _contains(one, route)), default=None)
        for other, annotations in others:
            if _shares_host(route.host, other.host) and (granted is None or _displaces(route, granted, other)):
                what = f"the route {place_of(other)} (service {annotations.name}), which {place_of(route)} overlaps,"
                raise not_own(caller, what, stack_of(annotations), sharing_advice(caller))


def _routes_near(tx: Transaction, stacks: list[str], route: HttpRoute) -> list[tuple[HttpRoute, Annotations]]:
    """Return the routes of those services in `stacks` that may share a host with `route`."""
    keys = (key for stack in stacks for key in overlapping_hosts(stack, route.host))
    specs = {service.id: service.spec for key in keys for service in tx.services.by("route_host", key)}
    return [(one, spec.annotations) for spec in specs.values() for one in spec.routes if not one.auth_only]


def _prefix(route: HttpRoute) -> str:
    """Return the prefix that `path + "/"` has for every request path that the route matches.

    The prefix has no trailing slash for a rule such as PathPrefix(`/a`), which also matches /ab.
    """
    path = normal_path(route.path)
    is_open_ended = any(
        one.kind == RouteCondition.KIND_PATH_PREFIX and not one.negated and one.value == route.path
        for one in route.router.conditions
    )
    return path if is_open_ended else f"{path}/"


def _contains(outer: HttpRoute, route: HttpRoute) -> bool:
    return outer.host == route.host and _prefix(route).startswith(_prefix(outer))


def _displaces(route: HttpRoute, granted: int, other: HttpRoute) -> bool:
    """Whether `route` takes requests from `other`. `route` lies within a route of the caller with rank `granted`."""
    ours, theirs = _prefix(route), _prefix(other)
    if rank(other) < granted or not (ours.startswith(theirs) or theirs.startswith(ours)):
        return False
    if route.protocol in BY_SERVER_NAME and other.protocol not in BY_SERVER_NAME:
        # A route by TLS server name takes precedence over web routes, except one with exactly the same host.
        return not other.host or other.host.startswith("*")
    if route.HasField("router") and other.HasField("router") and route.protocol not in BY_SERVER_NAME:
        return route.router.priority >= other.router.priority
    return rank(route) >= rank(other)


def _shares_host(host: str, other: str) -> bool:
    """Whether a route for `host` can get requests that belong to a route for the host `other`.

    An empty `host` overlaps every host. An empty `other` does not reserve any named host.
    """
    if not host or not other:
        return not host
    return host == other or _covers(host, other) or _covers(other, host)


def _covers(wildcard: str, host: str) -> bool:
    return wildcard.startswith("*.") and host.endswith(wildcard[1:])


def check_guards(tx: Transaction, caller: Caller, spec: ServiceSpec, before: ServiceSpec | None) -> None:
    """Check that the caller may use each forward auth service and user list that the spec adds.

    The object must be the caller's own, be shared, or have the route @auth. The check is needed because the reverse
    proxy bypasses an auth service's own authentication, and passes its refusals to the client. Raises PermissionDenied.
    """
    kept = set(_guards(before)) if before is not None else set()
    stack = stack_of(spec.annotations)
    for word, name in sorted(set(_guards(spec)) - kept):
        for annotations in _asked(tx, spec, name) if word == "service" else _user_list(tx, stack, name):
            if not may_use(caller, annotations):
                advice = sharing_advice(caller) if word == "secret" else " (an admin can give it the route @auth)"
                raise not_own(caller, f"the {word} {annotations.name}", stack_of(annotations), advice)


def limit_names(caller: Caller, service: Service, stored: Service | None) -> None:
    """Record the caller's stacks in `Service.name_limits` for each name that the new spec adds.

    A name can resolve differently as services are created and removed, so managers apply the limit when they resolve
    routes.
    """
    caller = acting_for(caller, stack_of(service.spec.annotations))
    names, limits = _names(service.spec), service.name_limits
    before = _names(stored.spec) if stored is not None else set()
    for name in names - before:
        if caller.stacks:
            limits[name] = ",".join(sorted(caller.stacks))
        else:
            limits.pop(name, None)
    # An automatic rollback restores an earlier spec without a caller, so that spec's limits must be kept.
    reachable = names | before | (_names(stored.previous_spec) if stored is not None else set())
    for name in set(limits) - reachable:
        del limits[name]


def _names(spec: ServiceSpec) -> set[str]:
    """Return the names that the service references but does not define."""
    labels = traefik_labels(spec)
    kinds = ("http", "tcp") if is_enabled(labels) else ()
    defined = {(kind, name) for kind in kinds for name in sections(labels, kind, "middlewares")}
    pages = (options.get("errors.service") for options in sections(labels, "http", "middlewares").values())
    return {
        *(f"middleware {name}" for _, name in set(_named_middlewares(spec)) - defined),
        *(f"{word} {name}" for word, name in _guards(spec)),
        *(f"pages {name}" for name in pages if name),
    }


def _named_middlewares(spec: ServiceSpec) -> Iterator[tuple[str, str]]:
    """Yield the kind and name of each label middleware that a router or chain references.

    Middlewares from files belong to admins and are skipped.
    """
    kinds = ((route, "tcp" if route.protocol in BY_SERVER_NAME else "http") for route in spec.routes)
    references = [(kind, name) for route, kind in kinds for name in route.router.middlewares]
    for options in sections(traefik_labels(spec), "http", "middlewares").values():
        references += [("http", name) for name in list_items(options.get("chain.middlewares", ""))]
    for kind, reference in references:
        name, _, provider = reference.partition("@")
        if name and provider != "file":
            yield kind, name


def _guards(spec: ServiceSpec) -> Iterator[tuple[str, str]]:
    """Yield the forward-auth hosts and user files that the routes and label middlewares reference."""
    urls = [route.auth for route in spec.routes]
    for options in sections(traefik_labels(spec), "http", "middlewares").values():
        urls.append(options.get("forwardauth.address", ""))
        if file := options.get("basicauth.usersfile"):
            yield "secret", file.rpartition("/")[2]
    for url in filter(None, urls):
        try:
            yield "service", (urlsplit(url).hostname or "").removeprefix("tasks.")
        except ValueError:
            # The reverse proxy rejects all requests to a route with such a middleware.
            continue


def _user_list(tx: Transaction, stack: str, name: str) -> list[Annotations]:
    secret = secret_in_effect(tx, f"{stack}_{name}") or secret_in_effect(tx, name)
    return [secret.spec.annotations] if secret is not None else []


def _asked(tx: Transaction, spec: ServiceSpec, host: str) -> list[Annotations]:
    """Return the services that `host` resolves to (Catalog.service_called), except those with the route @auth.

    Services of other stacks with this alias are ignored: the stack's own service of that name may be deployed next.
    """
    name, own_keys = spec.annotations.name, auth_hosts(spec)
    for key in (("alias", stack_of(spec.annotations), host), ("name", host), ("route", host)):
        found = [spec] if key in own_keys else []
        found += (one.spec for one in tx.services.by("auth_host", key) if one.spec.annotations.name != name)
        if found:
            return [one.annotations for one in found if not any(route.auth_only for route in one.routes)]
    return []
