"""Indexes the objects that routes can refer to by name. Pure.

These are middlewares, TLS options, entry points, user lists and forward auth services. The catalog is updated from the
store one object at a time. Each setter returns whether any route's resolution may have changed.
"""

import re
from collections.abc import Iterable, Mapping
from contextlib import suppress
from dataclasses import dataclass, field, replace

from flota.specs.access.ownership import SHARED, STACK
from flota.specs.access.sharing import is_shared, shared_with
from flota.specs.errors import BadValue, SpecError
from flota.specs.routing.certified_hosts import is_internal, is_ordered
from flota.specs.routing.definitions import read_file
from flota.specs.routing.reverse_proxy import BY_SERVER_NAME, MIDDLEWARES, PURPOSE, USERS
from flota.specs.sort_keys import creation_order
from flota.specs.stacks.stack_names import covers, reach_of
from flota.specs.syntax.traefik import Sections, is_enabled, is_traefik, sections, takes_labels, traefik_labels
from flota.specs.versions import (
    in_effect,
    without_replaced,
)
from flota.v1.objects_pb2 import Cluster, Config, Secret, Service
from flota.v1.routes_pb2 import HttpRoute
from flota.v1.specs_pb2 import AcmeConfig, ServiceSpec
from flota.v1.types_pb2 import Annotations

_URL = re.compile(r"https?://(?:tasks\.)?([^/:\s]+)")


@dataclass(frozen=True)
class Source:
    """A service, config or secret, and who may use it."""

    id: str
    name: str
    stack: str
    shared_with: frozenset[str]
    # For a service, its Service.name_limits: the stacks to which each name in its routes may resolve.
    limits: Mapping[str, str] = field(default_factory=dict)

    @classmethod
    def of(cls, id: str, annotations: Annotations) -> Source:
        """Build a source from an object's name and labels."""
        return cls(id, annotations.name, annotations.labels.get(STACK, ""), shared_with(annotations.labels))

    @classmethod
    def of_service(cls, service: Service) -> Source:
        """Build a source from a service, including its name limits."""
        return replace(cls.of(service.id, service.spec.annotations), limits=dict(service.name_limits))


@dataclass(frozen=True)
class Scope:
    """The context in which a name is resolved.

    `stack` is searched first. `limits` (Service.name_limits) has the stacks to which each name may resolve.
    """

    stack: str
    limits: Mapping[str, str] = field(default_factory=dict)

    def reaches(self, kind: str, name: str, source: Source) -> bool:
        """Whether the user who wrote the name may use `source`."""
        if (limit := self.limits.get(f"{kind} {name}")) is None:
            return True
        stacks = limit.split(",")
        return source.stack in stacks or any(is_shared(source.shared_with, stack) for stack in stacks)


@dataclass(frozen=True)
class _Definitions:
    source: Source
    kinds: Mapping[str, Sections]
    # For a config, its creation order. The newest config takes precedence.
    created: tuple[int, int] = (0, 0)


@dataclass(frozen=True)
class _Reachable:
    """A service whose tasks are on the ingress network."""

    source: Source
    aliases: frozenset[str]
    # The service's HTTP and HTTPS routes, by host.
    routes: Mapping[str, list[HttpRoute]]
    # Whether the service has the route @auth, which lets all stacks use it for forward auth.
    is_offered: bool
    # The Traefik service names that its labels define.
    labelled: frozenset[str]


@dataclass(frozen=True)
class Definition:
    """The options of a middleware, an entry point or TLS, and the scope of the names in them."""

    options: Mapping[str, str]
    scope: Scope


class Catalog:
    """The index of the objects that routes can refer to."""

    def __init__(self) -> None:
        self.trusted_proxies: tuple[str, ...] = ()
        self._acme = AcmeConfig()
        self._internal_domains: tuple[str, ...] = ()
        # One set of stack names for each user whose rights are limited to certain stacks.
        self._teams: set[frozenset[str]] = set()
        self._labels: dict[str, _Definitions] = {}
        self._files: dict[str, _Definitions] = {}
        self._file_versions: dict[str, Config] = {}
        self._users: dict[str, Secret] = {}
        self._reachable: dict[str, _Reachable] = {}
        self._names: dict[str, str] = {}
        # By service id: its name, and whether it runs Traefik.
        self._proxies: dict[str, tuple[str, bool]] = {}

    @classmethod
    def of(
        cls, clusters: Iterable[Cluster], services: Iterable[Service], objects: Iterable[Secret | Config]
    ) -> Catalog:
        """Build the catalog of a whole cluster."""
        catalog = cls()
        for cluster in clusters:
            catalog.set_cluster(cluster)
        for service in services:
            catalog.set_service(service)
            catalog.set_reachable(service)
        for obj in objects:
            catalog.set_object(obj, removed=False)
        return catalog

    def set_cluster(self, cluster: Cluster) -> bool:
        """Update the trusted proxies, the sources of certificates and the users' stack limits."""
        before = self.trusted_proxies, self._acme, self._internal_domains, self._teams
        self._acme, self._internal_domains = cluster.spec.acme, tuple(cluster.spec.internal_domains)
        self.trusted_proxies = tuple(cluster.spec.trusted_proxies)
        self._teams = {frozenset(user.stacks) for user in cluster.users.values() if user.stacks}
        return before != (self.trusted_proxies, self._acme, self._internal_domains, self._teams)

    def gets_certificate(self, host: str) -> bool:
        """Whether the swarm obtains a certificate for the host, which it may not have yet."""
        return is_ordered(host, self._acme) or is_internal(host, self._internal_domains)

    def set_service(self, service: Service) -> bool:
        """Update the middlewares that a service's labels define. For a removed service, pass one with only the id."""
        spec, labels = service.spec, traefik_labels(service.spec)
        kinds = {kind: found for kind in ("http", "tcp") if (found := sections(labels, kind, "middlewares"))}
        defined = _Definitions(Source.of_service(service), kinds) if kinds and is_enabled(labels) else None
        changed = _put(self._labels, service.id, defined)
        proxy = (spec.annotations.name, is_traefik(spec)) if takes_labels(spec) else None
        return _put(self._proxies, service.id, proxy) or changed

    def set_reachable(self, service: Service) -> bool:
        """Update whether a service can serve forward auth requests. This matters only to routes with `auth`."""
        spec = service.spec
        is_new = _put(self._names, service.id, spec.annotations.name.lower() or None)
        if not can_be_asked(spec):
            return _put(self._reachable, service.id, None) or is_new
        aliases = frozenset(alias.lower() for network in spec.task.networks for alias in network.aliases)
        hosts: dict[str, list[HttpRoute]] = {}
        for route in spec.routes:
            if route.host and route.protocol not in BY_SERVER_NAME:
                hosts.setdefault(route.host, []).append(route)
        is_offered = any(route.auth_only for route in spec.routes)
        labelled = frozenset(sections(traefik_labels(spec), "http", "services"))
        reachable = _Reachable(Source.of_service(service), aliases, hosts, is_offered, labelled)
        return _put(self._reachable, service.id, reachable)

    def set_object(self, obj: Secret | Config, removed: bool) -> bool:
        """Update a user list (a secret) or a middleware file (a config)."""
        purpose = "" if removed else obj.spec.annotations.labels.get(PURPOSE)
        if isinstance(obj, Secret):
            return _put(self._users, obj.id, obj if purpose == USERS else None)
        if not _put(self._file_versions, obj.id, obj if purpose == MIDDLEWARES else None):
            return False
        self._files.pop(obj.id, None)
        configs = without_replaced(self._file_versions.values())
        self._files = {config.id: self._files.get(config.id) or _read(config) for config in configs}
        return True

    @property
    def proxy(self) -> str:
        """The service that handles Traefik labels in place of flota's reverse proxy; empty if there is none.

        Such a service publishes port 80 or 443 on all nodes, or runs Traefik and publishes one of those ports on some
        nodes.
        """
        return min((name for name, _ in self._proxies.values()), default="")

    @property
    def has_traefik(self) -> bool:
        """Whether such a service runs Traefik, and so does serve the labels."""
        return any(runs_traefik for _, runs_traefik in self._proxies.values())

    def _may_use(self, user: Source, source: Source) -> bool:
        """Whether the routes of the service `user` may use a definition from `source`.

        They may if `source` is shared with the service's stack, or if every operator of the source's stack also
        operates the service's stack. Without this rule, an operator could change the access rules of a foreign stack.
        """
        if is_shared(source.shared_with, user.stack):
            return True
        return all(user.stack in reach_of(team, source.stack) for team in self._teams if covers(team, source.stack))

    def in_file(self, user: Source, kind: str, name: str) -> Definition | None:
        """Look up a definition in the configs. Prefers a config of the service's own stack, then the newest."""
        found = [one for one in self._files.values() if name in one.kinds.get(kind, ())]
        usable = [one for one in found if self._may_use(user, one.source)]
        best = max(usable, key=lambda one: (one.source.stack == user.stack, one.created, one.source.name), default=None)
        return Definition(best.kinds[kind][name], Scope(best.source.stack)) if best is not None else None

    def entry_points(self, user: Source) -> list[str]:
        """Return the names of the entry points that the usable configs define."""
        usable = (one for one in self._files.values() if self._may_use(user, one.source))
        return sorted({name for one in usable for name in one.kinds.get("entry point", ())})

    def in_labels(self, user: Source, kind: str, name: str, scope: Scope) -> Definition:
        """Look up a middleware in labels: first the service's, then its stack's, then the swarm's. Raises BadValue."""
        own = self._labels.get(user.id)
        if own is not None and name in own.kinds.get(kind, ()):
            return Definition(own.kinds[kind][name], Scope(user.stack, user.limits))
        found = [one for one in self._labels.values() if name in one.kinds.get(kind, ())]
        # Middlewares of services outside any stack are available to all services.
        offered = [one for one in found if not one.source.stack or scope.reaches("middleware", name, one.source)]
        usable = [one for one in offered if self._may_use(user, one.source)]
        nearest = [one for one in usable if user.stack and one.source.stack == user.stack] or usable
        if not nearest:
            hint = f"its service is another team's, and lacks the label {SHARED}={user.stack or '*'}"
            raise BadValue(name, hint if found else "no service has this middleware in its labels")
        options = nearest[0].kinds[kind][name]
        if any(one.kinds[kind][name] != options for one in nearest):
            services = ", ".join(sorted(one.source.name for one in nearest)[:5])
            raise BadValue(name, f"the services {services} define this middleware differently")
        stacks = {one.source.stack for one in nearest}
        limits = {key: limit for one in sorted(nearest, key=_name) for key, limit in one.source.limits.items()}
        return Definition(options, Scope(stacks.pop() if len(stacks) == 1 else "", limits))

    def users_secret(self, user: Source, name: str, scope: Scope) -> str:
        """Return the name of the secret that a middleware's usersFile refers to. Raises BadValue."""
        for candidate in (f"{scope.stack}_{name}", name):
            if (secret := in_effect(candidate, self._users.values())) is not None:
                source = Source.of(secret.id, secret.spec.annotations)
                if scope.reaches("secret", name, source) and self._may_use(user, source):
                    return source.name
        raise BadValue(name, f"usersFile needs a secret of this name with the label {PURPOSE}={USERS}")

    def _may_ask(self, user: Source, name: str, scope: Scope, one: _Reachable) -> bool:
        is_reached = one.is_offered or scope.reaches("service", name.removeprefix("tasks."), one.source)
        return is_reached and self._may_use(user, one.source)

    def service_called(self, user: Source, host: str, scope: Scope) -> Source | None:
        """Find the forward auth service addressed as NAME or tasks.NAME. Raises BadValue if several match."""
        candidates = [one for one in self._reachable.values() if self._may_ask(user, host, scope, one)]
        name, stack = host.removeprefix("tasks."), scope.stack
        found = [one for one in candidates if one.source.stack == stack and name in one.aliases] or [
            one for one in candidates if one.source.name.lower() == name
        ]
        # Fall back to other stacks only if this stack has no service of that name, not even an unreachable one.
        if not found and f"{stack}_{name}".lower() not in self._names.values():
            called = [one for one in candidates if name in one.aliases]
            # Prefer other services, but let a config outside any stack resolve to `user` itself: some login services
            # are protected by their own forward auth.
            found = [one for one in called if one.source.id != user.id] or ([] if stack else called)
        if len(found) > 1:
            raise BadValue(name, f"it stands for the services {', '.join(sorted(one.source.name for one in found))}")
        return found[0].source if found else None

    def routes_at(self, user: Source, host: str, scope: Scope) -> list[tuple[Source, HttpRoute]]:
        """Return the routes for exactly this host, among the services that `user` may use for forward auth."""
        candidates = (
            one for one in self._reachable.values() if host in one.routes and self._may_ask(user, host, scope, one)
        )
        return [(one.source, route) for one in candidates for route in one.routes[host]]

    def has_pages(self, user: Source, service_id: str, reference: str, scope: Scope) -> bool:
        """Whether an `errors` middleware's service `reference` resolves to `service_id`, and `scope` allows its use."""
        one, (name, _, provider) = self._reachable[service_id], reference.partition("@")
        if not scope.reaches("pages", reference, one.source):
            return False
        if provider != "file" and name in one.labelled:
            return True
        defined = self.in_file(user, "service", name) if provider in ("", "file") else None
        url = _URL.match(defined.options.get("loadbalancer.servers", "")) if defined is not None else None
        return url is not None and url[1].lower() in (one.source.name.lower(), *one.aliases, *one.routes)


def _read(config: Config) -> _Definitions:
    kinds: Mapping[str, Sections] = {}
    # The file was validated when it got the label, unless the leader ran an earlier release.
    with suppress(SpecError):
        kinds = read_file(config.spec.data).kinds
    return _Definitions(Source.of(config.id, config.spec.annotations), kinds, creation_order(config.meta))


def can_be_asked(spec: ServiceSpec) -> bool:
    """Whether the reverse proxy can use the service for forward auth: it is on the ingress network and never sleeps."""
    is_attached = bool(spec.routes) or any(not port.publish_mode for port in spec.endpoint.ports)
    return is_attached and not spec.HasField("sleep_after")


def _name(defined: _Definitions) -> str:
    return defined.source.name


def _put[T](table: dict[str, T], key: str, value: T | None) -> bool:
    """Set or remove an entry. Return whether the table changed."""
    before = table.pop(key, None)
    if value is not None:
        table[key] = value
    return before != value
