"""Tracks which nodes run the reverse proxy, and the routes, certificates, user lists and pages they need. Pure.

While any service has a route, each capable node that satisfies the cluster's constraints holds all secrets and configs
for the reverse proxy (flota/specs/routing/reverse_proxy.py). Other nodes receive no routes. Routes are sent with their
resolutions (flota.specs.routing), which are updated when the middlewares and services that they name change.
"""

import copy
from collections.abc import Callable, Collection, Iterable

from flota.specs.constraints import node_fits
from flota.specs.routing.catalog import Catalog
from flota.specs.routing.resolving import asks_a_service, resolve
from flota.specs.routing.reverse_proxy import CERTIFICATE, PURPOSE, SHOWN
from flota.specs.routing.route_order import backend_port
from flota.specs.versions import (
    File,
    name_of,
    without_replaced,
)
from flota.v1.dispatcher_pb2 import AssignmentChange, NetworkService
from flota.v1.objects_pb2 import Config, Node, Secret, Service
from flota.v1.routes_pb2 import HttpRoute

type Key = tuple[str, ...]


class ReverseProxies:
    """The reverse proxy part of the assignments. assignments.py explains holding and releasing keys."""

    def __init__(self, hold: Callable[[str, Key], None], release: Callable[[str, Key], None]) -> None:
        """`hold` and `release` are called with a node id and the key of a secret or config."""
        self._hold, self._release = hold, release
        self._constraints: tuple[str, ...] = ()
        self._open: set[str] = set()
        self._needed: set[Key] = set()
        # The versions of each certificate, by plain name and id, and each version's plain name.
        self._certificates: dict[str, dict[str, File]] = {}
        self._certificate_names: dict[Key, str] = {}
        # Services that have routes.
        self.routed: set[str] = set()
        self.catalog = Catalog()
        # The routed services whose routes call another service, for example for forward auth.
        self._asking: set[str] = set()

    def note_service(self, service: Service) -> set[str]:
        """Update the catalog with a service. Return the services whose routes must be resolved again."""
        is_defining, is_asked = self.catalog.set_service(service), self.catalog.set_reachable(service)
        return (self.routed if is_defining else self._asking if is_asked else set()) - {service.id}

    def add_routes(self, service: Service, entry: NetworkService) -> None:
        """Add the service's resolved routes to its entry for the ingress network."""
        del entry.routes[:]
        entry.routes.extend(resolve(service, self.catalog))
        entry.routed_ports[:] = sorted({backend_port(one) for one in entry.routes if not one.maintenance} - {0})
        for route in entry.routes:
            if _is_simple(route):
                # The route references nothing, so nodes derive the same resolution (route_order.resolution_of).
                route.ClearField("resolution")
        entry.trusted_proxies.extend(self.catalog.trusted_proxies)
        (self._asking.add if asks_a_service(entry.routes) else self._asking.discard)(service.id)

    def needs(self, node_id: str) -> list[Key]:
        """Return the keys that the node's reverse proxy currently needs."""
        return sorted(self._needed) if self.routed and node_id in self._open else []

    def visible_to(self, node_id: str, change: AssignmentChange) -> AssignmentChange:
        """Return the service as it is sent to the node: without routes if the node runs no reverse proxy."""
        if not change.service.routes or node_id in self._open:
            return change
        without = copy.deepcopy(change)
        del without.service.routes[:], without.service.trusted_proxies[:]
        return without

    def set_constraints(self, constraints: Iterable[str]) -> bool:
        """Set the constraints, and return whether they changed. If so, call `set_node` for every node."""
        before, self._constraints = self._constraints, tuple(constraints)
        return before != self._constraints

    def set_node(self, node: Node, able: bool) -> bool:
        """Update whether the node runs a reverse proxy. Return whether that changed."""
        is_open = able and node_fits(self._constraints, node)
        if is_open == (node.id in self._open):
            return False
        if is_open:
            self._open.add(node.id)
            self._give((node.id,), self._needed)
        else:
            self._take((node.id,), self._needed)
            self._open.remove(node.id)
        return True

    def set_object(self, key: Key, obj: Secret | Config, removed: bool) -> None:
        """Handle a secret or config that was created, relabelled or removed."""
        purpose = "" if removed else obj.spec.annotations.labels.get(PURPOSE)
        changed = set()
        if (former := self._certificate_names.pop(key, None)) is not None:
            del self._certificates[former][obj.id]
            changed.add(former)
        if purpose == CERTIFICATE and isinstance(obj, Secret):
            name = self._certificate_names[key] = name_of(obj)
            self._certificates.setdefault(name, {})[obj.id] = obj
            changed.add(name)
        else:
            self._set_needed(key, purpose in SHOWN)
        for name in sorted(changed):
            self._choose_certificate(name)

    def _choose_certificate(self, name: str) -> None:
        """Send only a certificate's current version. A node would serve the one that expires last."""
        versions = self._certificates[name]
        served = {version.id for version in without_replaced(versions.values())}
        for id in versions:
            self._set_needed(("secret", id), id in served)
        if not versions:
            del self._certificates[name]

    def _set_needed(self, key: Key, is_needed: bool) -> None:
        if is_needed and key not in self._needed:
            self._needed.add(key)
            self._give(self._open, (key,))
        elif not is_needed and key in self._needed:
            self._needed.remove(key)
            self._take(self._open, (key,))

    def set_service(self, service_id: str, has_routes: bool) -> None:
        """Record whether a service has routes.

        Nodes hold the proxy's secrets and configs only while some service does.
        """
        if not has_routes:
            self._asking.discard(service_id)
        if has_routes and not self.routed:
            self.routed.add(service_id)
            self._give(self._open, self._needed)
        elif has_routes:
            self.routed.add(service_id)
        elif self.routed == {service_id}:
            self._take(self._open, self._needed)
            self.routed.clear()
        else:
            self.routed.discard(service_id)

    def _give(self, nodes: Collection[str], objects: Collection[Key]) -> None:
        for node_id in sorted(nodes) if self.routed else ():
            for key in sorted(objects):
                self._hold(node_id, key)

    def _take(self, nodes: Collection[str], objects: Collection[Key]) -> None:
        for node_id in sorted(nodes) if self.routed else ():
            for key in sorted(objects):
                self._release(node_id, key)


def _is_simple(route: HttpRoute) -> bool:
    """Whether the route passes HTTP requests to its own service, without a router, a password or another service."""
    leads_elsewhere = route.redirect or route.rewrite or route.protocol > HttpRoute.PROTOCOL_H2C
    has_password = route.users or route.users_secret
    return not (route.HasField("router") or route.auth or has_password or leads_elsewhere)
