"""The reverse proxy's part of the node's assignments: routes, the tasks behind them, certificates. Pure.

`apply` takes assignment changes and skips those of other kinds; a complete set replaces everything. `state` returns the
desired state.
"""

import copy
import re
from collections.abc import Iterable, Mapping
from dataclasses import dataclass, field, replace
from functools import cached_property

from flota.reverse_proxy.files import digest
from flota.reverse_proxy.wake_probe import Endpoint
from flota.specs.networks.target_ports import routed_port
from flota.specs.routing.reverse_proxy import (
    BY_SERVER_NAME,
    CERTIFICATE,
    CHALLENGE,
    CHALLENGED_HOST,
    DASHBOARD,
    LARGEST_PAGE,
    PAGE,
    PURPOSE,
    USERS,
    USUAL_PORT,
    is_user,
    place_of,
    users_of,
)
from flota.specs.routing.route_order import backend_port, resolution_of
from flota.v1.dispatcher_pb2 import AssignmentChange, NetworkPeer, NetworkService
from flota.v1.objects_pb2 import Config, Secret
from flota.v1.routes_pb2 import HttpRoute, RouteStep

# Seconds that a task may stay silent, unless its route has a timeout.
DEFAULT_TIMEOUT = 300
# A user who cannot log in: no password has this hash.
_LOCKED_USER = "nobody:$5$nobody$0000000000000000000000000000000000000000000"
# A challenge's path and answer. They become words of admin commands, in which other characters have a meaning.
_CHALLENGE = re.compile(rb"(/[\w./=-]+) ([\w.=-]+)\s*")
# The fields of a route that need no rules in its backend.
_SIMPLE_FIELDS = frozenset({"host", "path", "port", "protocol", "plain", "resolution"})
_STEPS_THAT_ADMIT_ALL = ("compress", "headers", "cors", "rewrite", "strip")
# The purposes of a route's further backends, which have the same rules and tasks as its own.
# GRPC: only gRPC calls may use HTTP/2 to tasks with TLS, because it has no protocol upgrades, for example.
# UPLOADS: a route that refuses requests takes some uploads directly, and must not cancel them (frontends.py).
GRPC, UPLOADS = "-grpc", "-uploads"


@dataclass(frozen=True)
class Target:
    """A route, and the addresses of its ready tasks by task id."""

    service: str
    route: HttpRoute
    tasks: Mapping[str, str]
    # With `sleep_after`, the service scales to zero, and requests wait while it has no task.
    service_id: str = ""
    sleep_after: float = 0.0
    # The HTML error page that clients see when the service does not answer.
    page: bytes = b""
    # `measured` says whether the route's requests are reported to the managers (traffic.py). `canaries` has the ids of
    # the canary tasks, which together get `canary_percent` of the requests.
    measured: bool = False
    canaries: frozenset[str] = frozenset()
    canary_percent: int = 0
    # The spare backend that is assigned to the route, if any (spare_backends.py).
    spare: str = ""
    # By task id: the ports of the tasks whose version does not listen on the route's port.
    other_ports: Mapping[str, int] = field(default_factory=dict)
    # Whether requests wait for a task, because a planned change has left the service without one.
    is_held: bool = False
    # GRPC or UPLOADS for a route's further targets. HAProxy cannot choose a backend's options for each request.
    purpose: str = ""

    @cached_property
    def place(self) -> str:
        """The route's host and path."""
        return place_of(self.route)

    @cached_property
    def backend(self) -> str:
        """The name of the route's HAProxy backend."""
        return self.spare or self.route_id + self.purpose

    @cached_property
    def route_id(self) -> str:
        """A name that only the targets of this route have."""
        return _backend_name(self.route, self.service)

    @cached_property
    def is_simple(self) -> bool:
        """Whether this is an HTTP route without options. The backends of all such routes have the same rules."""
        route, resolution = self.route, resolution_of(self.route)
        if resolution.steps or resolution.closed or self.sleep_after or self.page or self.canaries:
            return False
        is_web = route.protocol not in BY_SERVER_NAME and self.service_id != DASHBOARD
        return is_web and _SIMPLE_FIELDS.issuperset(field.name for field, _ in route.ListFields())

    @property
    def refuses_requests(self) -> bool:
        """Whether the rules of this HTTP route may answer a request in place of a task."""
        route, resolution = self.route, resolution_of(self.route)
        if route.protocol in BY_SERVER_NAME or route.auth_only or self.service_id == DASHBOARD:
            return False
        has_guard = any(step.WhichOneof("kind") not in _STEPS_THAT_ADMIT_ALL for step in resolution.steps)
        return has_guard or bool(resolution.closed) or route.maintenance

    @property
    def endpoints(self) -> set[Endpoint]:
        """The addresses and ports on which the route's tasks should listen."""
        port = backend_port(self.route)
        return {Endpoint(id, address, self.other_ports.get(id, port)) for id, address in self.tasks.items() if port}


@dataclass(frozen=True)
class State:
    """The desired state of the reverse proxy."""

    targets: tuple[Target, ...] = ()
    # PEM certificates with their keys, by secret id, from the oldest secret to the newest.
    certificates: Mapping[str, bytes] = field(default_factory=dict)
    # ACME challenges: path → answer.
    challenges: Mapping[str, str] = field(default_factory=dict)
    # Maps each authentication service to the addresses of its ready tasks.
    asked: Mapping[str, Mapping[str, str]] = field(default_factory=dict)
    trusted_proxies: tuple[str, ...] = ()
    # The wall time used to choose each host's certificate. None loads all certificates, to validate them.
    time: float | None = None
    # The names of backends that have no route yet.
    spares: tuple[str, ...] = ()
    # The hosts that `challenges` are for.
    challenged_hosts: frozenset[str] = frozenset()


class Model:
    """Builds the reverse proxy's desired state from the node's assignment changes."""

    def __init__(self) -> None:
        self._services: dict[str, NetworkService] = {}
        # Cached targets of the services that have not changed since the last `state` call.
        self._targets: dict[str, list[Target]] = {}
        # The (network, service) ids of the authentication services that routes use.
        self._asked: set[tuple[str, str]] = set()
        # Peers by (network, service) and task id, and the service of each (network, task).
        self._peers: dict[tuple[str, str], dict[str, NetworkPeer]] = {}
        self._service_of: dict[tuple[str, str], str] = {}
        # The secrets of certificates and challenges, by id.
        self._secrets: dict[str, Secret] = {}
        # `_named` holds user lists and pages by (purpose, name). `_names` maps secret and config ids to those keys.
        self._named: dict[tuple[str, str], bytes] = {}
        self._names: dict[str, tuple[str, str]] = {}

    def apply(self, changes: Iterable[AssignmentChange], complete: bool) -> bool:
        """Apply the changes, and return whether any of them may affect the state."""
        if complete:
            self.__init__()  # type: ignore[misc]
        concerned = complete
        for change in changes:
            removed = change.action == AssignmentChange.ACTION_REMOVE
            match change.WhichOneof("item"):
                case "service":
                    concerned |= self._set_service(change.service, removed)
                case "peer":
                    concerned |= self._set_peer(change.peer, removed)
                case "secret":
                    concerned |= self._set_secret(change.secret, removed) or self._set_named(change.secret, removed)
                case "config":
                    concerned |= self._set_named(change.config, removed)
        return concerned

    def state(self) -> State:
        """The desired state."""
        for service_id in self._services.keys() - self._targets.keys():
            self._targets[service_id] = self._targets_of(self._services[service_id])
        targets = [target for service_id in self._services for target in self._targets[service_id]]
        self._asked = {
            (self._services[target.service_id].network_id, step.auth.service_id)
            for target in targets
            if not target.is_simple
            for step in target.route.resolution.steps
            if step.HasField("auth")
        }
        certificates = {secret.id: secret.spec.data for secret in self._secrets_for(CERTIFICATE)}
        challenges = [secret.spec for secret in self._secrets_for(CHALLENGE)]
        answers = [_CHALLENGE.fullmatch(spec.data) for spec in challenges]
        proxies = {tuple(service.trusted_proxies) for service in self._services.values()}
        return State(
            tuple(sorted(targets, key=lambda one: (one.place, one.service))),
            certificates,
            {match[1].decode(): match[2].decode() for match in answers if match},
            {service_id: self._tasks(network_id, service_id) for network_id, service_id in self._asked},
            # Each service carries a copy of the trusted proxies, and the copies differ while a change propagates. Use
            # the shortest list, which trusts the fewest proxies.
            min(proxies, key=lambda one: (len(one), one), default=()),
            challenged_hosts=frozenset(spec.annotations.labels.get(CHALLENGED_HOST, "") for spec in challenges) - {""},
        )

    def _secrets_for(self, purpose: str) -> list[Secret]:
        """Return the secrets with this purpose, the oldest first."""
        secrets = (secret for secret in self._secrets.values() if secret.spec.annotations.labels[PURPOSE] == purpose)
        return sorted(secrets, key=lambda secret: (secret.meta.created_index, secret.meta.created_at.ToNanoseconds()))

    def _targets_of(self, service: NetworkService) -> list[Target]:
        targets = [
            Target(
                service.service_name,
                self._with_users(route),
                self._tasks(service.network_id, service.service_id, route) | self._canaries(service, route),
                service.service_id,
                service.sleep_after.ToNanoseconds() / 1e9,
                self._page(route),
                service.measured,
                frozenset(self._canaries(service, route)),
                service.canary_percent,
                other_ports=self._other_ports(service, route),
                is_held=service.holds_connections,
            )
            for route in service.routes
        ]
        for_grpc = [replace(one, purpose=GRPC) for one in targets if one.route.protocol == HttpRoute.PROTOCOL_HTTPS]
        return targets + for_grpc + [replace(one, purpose=UPLOADS) for one in targets if one.refuses_requests]

    def _other_ports(self, service: NetworkService, route: HttpRoute) -> dict[str, int]:
        peers = self._peers.get((service.network_id, service.service_id), {})
        ports = {task_id: routed_port(peer, route) for task_id, peer in peers.items()}
        return {task_id: port for task_id, port in ports.items() if port != (route.port or USUAL_PORT)}

    def _page(self, route: HttpRoute) -> bytes:
        """Return the route's error page. An oversized page, which earlier releases could store, is ignored."""
        page = self._named.get((PAGE, route.error_page), b"")
        return page if len(page) <= LARGEST_PAGE else b""

    def _with_users(self, route: HttpRoute) -> HttpRoute:
        """Return the route with the users from its secret added. Until the secret arrives, nobody can log in."""
        if not route.users_secret and not any(step.password.users_secret for step in route.resolution.steps):
            return route
        whole = copy.deepcopy(route)
        lists: list[HttpRoute | RouteStep.Password] = [whole, *(step.password for step in whole.resolution.steps)]
        for one in lists:
            if one.users_secret:
                one.users.extend(filter(is_user, users_of(self._named.get((USERS, one.users_secret), b""))))
                one.users.extend([] if one.users else [_LOCKED_USER])
        return whole

    def _set_named(self, obj: Secret | Config, removed: bool) -> bool:
        former = self._names.pop(obj.id, None)
        if former is not None:
            self._named.pop(former, None)
            self._targets.clear()
        purpose = obj.spec.annotations.labels.get(PURPOSE, "")
        if removed or purpose not in (USERS, PAGE):
            return former is not None
        self._names[obj.id] = name = purpose, obj.spec.annotations.name
        self._named[name] = obj.spec.data
        self._targets.clear()
        return True

    def _tasks(self, network_id: str, service_id: str, route: HttpRoute | None = None) -> dict[str, str]:
        peers = self._peers.get((network_id, service_id), {})
        found = {task_id: _address(peer) for task_id, peer in sorted(peers.items()) if _accepts(peer, route)}
        return {task_id: address for task_id, address in found.items() if address}

    def _canaries(self, service: NetworkService, route: HttpRoute) -> dict[str, str]:
        """Return the canary tasks' addresses. TCP routes get no canaries, because their requests cannot be counted."""
        if not service.canary_percent or route.protocol in BY_SERVER_NAME:
            return {}
        peers = self._peers.get((service.network_id, service.service_id), {})
        return {task_id: _address(peer) for task_id, peer in sorted(peers.items()) if peer.canary and _address(peer)}

    def _set_service(self, service: NetworkService, removed: bool) -> bool:
        known = self._services.get(service.service_id)
        self._targets.pop(service.service_id, None)
        if known is not None and known.network_id == service.network_id and (removed or not service.routes):
            del self._services[service.service_id]
            return True
        if removed or not service.routes:
            return False
        self._services[service.service_id] = service
        return known != service

    def _set_peer(self, peer: NetworkPeer, removed: bool) -> bool:
        """Store or remove a peer. Peers of all services are kept, because a service's routes may arrive later."""
        key = peer.network_id, peer.task_id
        if removed:
            # A removal message contains only the key fields.
            of = peer.network_id, self._service_of.pop(key, "")
            known = self._peers.get(of, {}).pop(peer.task_id, None)
            if not self._peers.get(of):
                self._peers.pop(of, None)
            return known is not None and self._note_tasks(of)
        self._service_of[key] = peer.service_id
        self._peers.setdefault((peer.network_id, peer.service_id), {})[peer.task_id] = peer
        return self._note_tasks((peer.network_id, peer.service_id))

    def _note_tasks(self, of: tuple[str, str]) -> bool:
        """Invalidate a service's cached targets after a task change. Return whether any route uses the service."""
        service = self._services.get(of[1])
        if service is None or service.network_id != of[0]:
            return of in self._asked
        self._targets.pop(of[1], None)
        return True

    def _set_secret(self, secret: Secret, removed: bool) -> bool:
        if removed:
            return self._secrets.pop(secret.id, None) is not None
        purpose = secret.spec.annotations.labels.get(PURPOSE, "")
        if purpose not in (CERTIFICATE, CHALLENGE):
            return False
        self._secrets[secret.id] = secret
        return True


def _backend_name(route: HttpRoute, service: str) -> str:
    """Build a backend name from the sanitized host and path and their digest: `shop.example.com_api-1f3a9c`."""
    place = place_of(route)
    name = f"{re.sub('[^A-Za-z0-9.-]+', '_', place)[:60]}-{digest(place.encode())[:6]}"
    if not route.HasField("router"):
        return f"{name}-tcp" if route.protocol in BY_SERVER_NAME else name
    # Several routers, even of different services, may share a host and path.
    rule = b"".join(condition.SerializeToString() for condition in route.router.conditions)
    return name + digest(f"{service} {route.router.name} {route.protocol in BY_SERVER_NAME}".encode() + rule)[:10]


def _accepts(peer: NetworkPeer, route: HttpRoute | None) -> bool:
    """A starting task gets a route's requests only once it has opened the route's port."""
    return peer.ready and not (peer.closed_ports and route and routed_port(peer, route) in peer.closed_ports)


def _address(peer: NetworkPeer) -> str:
    """The task's IPv4 address, without the prefix length."""
    return next((one.partition("/")[0] for one in peer.addresses if ":" not in one), "")
