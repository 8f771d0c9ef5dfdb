"""Translates `container_name`, link aliases, tmpfs options and `network_mode: host` (see stacks/additions.py)."""

from collections import defaultdict
from collections.abc import Iterable, Mapping

from flota.specs.errors import SpecError
from flota.specs.findings import Severity
from flota.specs.networks.network_options import HOST, PREDEFINED
from flota.specs.rules.names import check_alias
from flota.stacks.compose.tree import Map, SourceLocation
from flota.stacks.compose.value_warnings import note
from flota.stacks.model import Stack
from flota.stacks.translation.host_network import conflicts
from flota.stacks.translation.names import scoped
from flota.v1.specs_pb2 import ServiceSpec
from flota.v1.stack_pb2 import StackSpec


def additions_for(stack: Stack, service_name: str, key: str) -> StackSpec.Additions:
    """Return the service's additions, after recording that the Compose key contributes to them."""
    additions = stack.additions.setdefault(service_name, StackSpec.Additions())
    if key not in additions.keys:
        additions.keys.append(key)
    return additions


def collect_additions(stack: Stack, services: Map, location: SourceLocation) -> None:
    """Set the additions of a stack whose services and networks are translated."""
    by_name = {spec.annotations.name: spec for spec in stack.services}
    specs = {key: by_name[scoped(stack.name, key)] for key in services}
    for key, spec in specs.items():
        _move_tmpfs_options(stack, spec)
        if services[key].get("network_mode") == HOST:
            conflict = next(conflicts(key, specs, services), "")
            _use_host_network(stack, spec, services[key], location.of(services, key), conflict)
    aliases = _Aliases(stack, specs)
    for key, service in services.items():
        if name := service.get("container_name"):
            aliases.add(key, name, aliases.networks_of(key), location.of(services, key).of(service, "container_name"))
    for key, service in services.items():
        for link in service.get("links", ()):
            aliases.link(key, link, location.of(services, key).of(service, "links"))


def _move_tmpfs_options(stack: Stack, spec: ServiceSpec) -> None:
    for mount in spec.task.container.mounts:
        if mount.tmpfs_options:
            additions = additions_for(stack, spec.annotations.name, "tmpfs options")
            additions.mounts.add(target=mount.target, tmpfs_options=mount.tmpfs_options)
            mount.ClearField("tmpfs_options")


def _use_host_network(stack: Stack, spec: ServiceSpec, service: Map, location: SourceLocation, conflict: str) -> None:
    if any(network.target == HOST for network in spec.task.networks):
        return
    here = location.of(service, "network_mode")
    has_policy = spec.allow_from or any(port.allow for port in spec.endpoint.ports)
    if service["networks"] != {"default": {}} or spec.routes or has_policy:
        note(here, "host is ignored, because the service has networks, routes or a network policy", remedy="remove one")
        return
    additions = additions_for(stack, spec.annotations.name, "network_mode: host")
    additions.host_network, additions.host_network_conflict = True, conflict
    if conflict:
        return
    if any(port.published_port != port.target_port for port in spec.endpoint.ports):
        note(here, "on the node's network, ports: has no effect", remedy="remove one of the two keys")
    if len(stack.services) > 1:
        text = "on the node's network, service names do not resolve, and localhost is only the task's own node"
        note(here, text, Severity.NOTE, "use published ports, or remove network_mode")


class _Aliases:
    """Adds DNS names to services, unless another service of the stack has the name on that network."""

    def __init__(self, stack: Stack, specs: Mapping[str, ServiceSpec]) -> None:
        self._stack = stack
        self._specs = specs
        # (network, name) → the keys of the services that have the name.
        self._owners: dict[tuple[str, str], set[str]] = defaultdict(set)
        for key, spec in specs.items():
            for network in spec.task.networks:
                for name in (spec.annotations.name, *network.aliases):
                    self._owners[network.target, name.lower()].add(key)

    def networks_of(self, key: str) -> set[str]:
        spec = self._specs.get(key, ServiceSpec())
        additions = self._stack.additions.get(spec.annotations.name, StackSpec.Additions())
        if additions.host_network and not additions.host_network_conflict:
            return set()
        return {network.target for network in spec.task.networks}.difference(PREDEFINED)

    def link(self, key: str, link: str, location: SourceLocation) -> None:
        target, _, alias = link.partition(":")
        if alias in ("", target):
            return
        # On an external network, the alias would also answer the queries of other stacks.
        own = {network.annotations.name for network in self._stack.networks}
        if shared := own & self.networks_of(key) & self.networks_of(target):
            self.add(target, alias, shared, location)
        else:
            text = f"{alias} does not resolve: {key} and {target} share none of the stack's own networks"
            note(location, text, remedy=f"add it to networks.NAME.aliases of {target}")

    def add(self, key: str, alias: str, networks: Iterable[str], location: SourceLocation) -> None:
        remedy = f"connect to {key} instead"
        try:
            check_alias(alias)
        except SpecError:
            note(location, f"{alias} is not a valid DNS name", Severity.NOTE, remedy)
            return
        for target in sorted(networks):
            owners = self._owners[target, alias.lower()]
            if not owners:
                owners.add(key)
                added = additions_for(self._stack, self._specs[key].annotations.name, str(location.path[-1])).networks
                attachment = next((network for network in added if network.target == target), None)
                (attachment or added.add(target=target)).aliases.append(alias)
            elif key not in owners:
                note(location, f"{alias} resolves to the service {min(owners)}, not to {key}", remedy=remedy)
