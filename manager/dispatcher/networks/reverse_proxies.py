"""Which nodes' front doors answer, and what those need: routes, certificates, lists of users, pages. Pure.

While any service has a route, each node that is able to and fulfils the cluster's constraints holds all secrets and
configs that are for the front door (flota/v1/reverse_proxy.py); others hear of no route. Nodes get routes with their
resolutions (flota.specs.routing), which follow the middlewares and services that the routes name.
"""

import copy
from collections.abc import Callable, Collection, Iterable

from flota.specs.constraints import node_fits
from flota.specs.routing.catalog import Catalog
from flota.specs.routing.earlier_releases import is_misread
from flota.specs.routing.resolving import asks_a_service, resolve
from flota.v1.dispatcher_pb2 import AssignmentChange, NetworkService
from flota.v1.objects_pb2 import Config, Node, Secret, Service
from flota.v1.reverse_proxy import LATCH, PURPOSE, SHOWN
from flota.v1.route_order import backend_port

Key = tuple[str, ...]


class ReverseProxies:
    """A part of the assignments (assignments.py), which say what holding and releasing is."""

    def __init__(self, hold: Callable[[str, Key], None], release: Callable[[str, Key], None]) -> None:
        """Both are called with a node and the key of a secret or config."""
        self._hold, self._release = hold, release
        self._constraints: tuple[str, ...] = ()
        self._open: set[str] = set()
        self._needed: set[Key] = set()
        # Services that have routes.
        self.routed: set[str] = set()
        self.catalog = Catalog()
        # Those of them whose routes depend on which services can be asked about requests.
        self._asking: set[str] = set()

    def note_service(self, service: Service) -> set[str]:
        """Take over what a service offers to routes; returns the services whose routes are to be resolved again."""
        is_defining, is_asked = self.catalog.set_service(service), self.catalog.set_reachable(service)
        return (self.routed if is_defining else self._asking if is_asked else set()) - {service.id}

    def add_routes(self, service: Service, told: NetworkService) -> None:
        """Give the service on the ingress network its resolved routes."""
        del told.routes[:]
        told.routes.extend(resolve(service, self.catalog))
        told.routed_ports[:] = sorted({backend_port(one) for one in told.routes if not one.maintenance} - {0})
        for route in told.routes:
            if is_misread(route):
                # Earlier releases refuse all clients then; later ones go by the resolution.
                route.allowed[:] = [LATCH]
            else:
                # It names nothing, so nodes derive the same (route_order.resolution_of).
                route.ClearField("resolution")
        told.trusted_proxies.extend(self.catalog.trusted_proxies)
        (self._asking.add if asks_a_service(told.routes) else self._asking.discard)(service.id)

    def needs(self, node_id: str) -> list[Key]:
        """What the node's front door needs now."""
        return sorted(self._needed) if self.routed and node_id in self._open else []

    def visible_to(self, node_id: str, change: AssignmentChange) -> AssignmentChange:
        """A service as the node hears of it: without its routes if it does not answer them."""
        if not change.service.routes or node_id in self._open:
            return change
        without = copy.deepcopy(change)
        del without.service.routes[:], without.service.trusted_proxies[:]
        return without

    def set_constraints(self, constraints: Iterable[str]) -> bool:
        """Whether they are others than before: then each node is to be set anew."""
        before, self._constraints = self._constraints, tuple(constraints)
        return before != self._constraints

    def set_node(self, node: Node, able: bool) -> bool:
        """Whether it has changed if the node answers."""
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

    def set_thing(self, key: Key, thing: Secret | Config, removed: bool) -> None:
        """A secret or config is there, has other labels, or is gone."""
        is_needed = not removed and thing.spec.annotations.labels.get(PURPOSE) in SHOWN
        if is_needed and key not in self._needed:
            self._needed.add(key)
            self._give(self._open, (key,))
        elif not is_needed and key in self._needed:
            self._needed.remove(key)
            self._take(self._open, (key,))

    def set_service(self, service_id: str, has_routes: bool) -> None:
        """The first service with a route brings all that is needed to the nodes, the last takes it away."""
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

    def _give(self, nodes: Collection[str], things: Collection[Key]) -> None:
        for node_id in sorted(nodes) if self.routed else ():
            for key in sorted(things):
                self._hold(node_id, key)

    def _take(self, nodes: Collection[str], things: Collection[Key]) -> None:
        for node_id in sorted(nodes) if self.routed else ():
            for key in sorted(things):
                self._release(node_id, key)
