"""Finds the routes and certificates that HAProxy rejects, so that all others can be served without them.

Managers reject settings that are known to be invalid. This module catches the rest, such as a key that OpenSSL finds
too short. A faulty route still matches its requests and answers them with 503, so that they never fall through to a
route with fewer access checks.
"""

from collections.abc import Awaitable, Callable, Sequence
from dataclasses import replace

from flota.reverse_proxy.model import State, Target
from flota.specs.routing.reverse_proxy import title_of
from flota.v1.routes_pb2 import HttpRoute, Resolution

# Returns why HAProxy rejects a state's configuration, or "" if it accepts it.
type Check = Callable[[State], Awaitable[str]]


class Faults:
    """Remembers each fault until its route or certificate changes."""

    def __init__(self) -> None:
        # Maps each rejected route to the reason and to its placeholder route.
        self._routes: dict[bytes, tuple[str, HttpRoute | None]] = {}
        self._certificates: dict[str, str] = {}
        # Maps each faulty route or certificate to HAProxy's error, in the format of NodeDescription.door_faults.
        self.found: dict[str, str] = {}

    def without(self, state: State) -> State:
        """The state with placeholders for faulty routes, and without faulty certificates."""
        if not self._routes and not self._certificates:
            self.found = {}
            return state
        targets = [(_key(target), target) for target in state.targets]
        self._routes = {key: self._routes[key] for key, _ in targets if key in self._routes}
        self._certificates = {id: why for id, why in self._certificates.items() if id in state.certificates}
        self.found = {f"certificate {id}": why for id, why in self._certificates.items()}
        kept = []
        for key, target in targets:
            why, placeholder = self._routes.get(key, ("", target.route))
            if why:
                self.found[f"{target.service_id} {title_of(target.route)}"] = why
            if placeholder is not None:
                kept.append(_with_placeholder(target, placeholder) if why else target)
        certificates = {id: pem for id, pem in state.certificates.items() if id not in self._certificates}
        return replace(state, targets=tuple(kept), certificates=certificates)

    async def search(self, state: State, check: Check) -> bool:
        """Search a state that `without` returned for further faults. Return whether any were found."""
        if not await check(state) or await check(State()):
            return False
        certificates = await _refused(
            list(state.certificates), lambda ids: check(State(certificates={id: state.certificates[id] for id in ids}))
        )
        self._certificates.update(certificates)
        targets = await _refused(state.targets, lambda some: check(State(targets=tuple(some))))
        for target, why in targets:
            self._routes[_key(target)] = why, None
            for placeholder in _placeholders(target.route):
                if not await check(State(targets=(_with_placeholder(target, placeholder),))):
                    self._routes[_key(target)] = why, placeholder
                    break
        return bool(certificates or targets)


async def _refused[T](items: Sequence[T], check: Callable[[Sequence[T]], Awaitable[str]]) -> list[tuple[T, str]]:
    """Find by bisection the items that are rejected on their own, each with its reason."""
    why = await check(items) if items else ""
    if not why or len(items) == 1:
        return [(items[0], why)] if why else []
    half = len(items) // 2
    return await _refused(items[:half], check) + await _refused(items[half:], check)


def _key(target: Target) -> bytes:
    return target.service_id.encode() + target.route.SerializeToString(deterministic=True) + target.page


def _placeholders(route: HttpRoute) -> list[HttpRoute]:
    """Return the routes to try in place of a rejected route. They answer every request with 503.

    The first matches the same requests. The second matches the whole host, in case HAProxy rejects the router's rule.
    """
    same = HttpRoute(host=route.host, path=route.path, protocol=route.protocol, maintenance=True)
    if not route.HasField("router"):
        return [same]
    same.router.CopyFrom(route.router)
    same.resolution.CopyFrom(Resolution(http=route.resolution.http, https=route.resolution.https))
    wider = HttpRoute.FromString(same.SerializeToString())
    del wider.router.conditions[:]
    return [same, wider] if route.host else [same]


def _with_placeholder(target: Target, route: HttpRoute) -> Target:
    return Target(target.service, route, {}, target.service_id, spare=target.spare, purpose=target.purpose)
