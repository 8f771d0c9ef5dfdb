"""Translates `container_name`, link aliases, tmpfs options and `network_mode: host` (see stacks/additions.py)."""

import re
from collections import defaultdict
from collections.abc import Iterable, Iterator, Mapping

from flota.specs.errors import SpecError
from flota.specs.findings import Severity
from flota.specs.networks.network_options import HOST, PREDEFINED
from flota.specs.rules.names import check_alias
from flota.specs.services.replicas import max_replicas
from flota.stacks.compose.tree import Map, SourceLocation
from flota.stacks.compose.value_warnings import note
from flota.stacks.model import Stack
from flota.stacks.translation.names import scoped
from flota.v1.specs_pb2 import ServiceSpec
from flota.v1.stack_pb2 import StackSpec
from flota.v1.types_pb2 import PortConfig

# The host in a URL, in HOST:PORT, and in a variable or flag such as DB_HOST or PGHOST.
_HOSTS = (
    re.compile(r"://(?:[^/@\s]*@)?([\w.-]+)(?::\d+)?(?=[/?,\s]|$)"),
    re.compile(r"(?:^|[=,\s])([\w.-]+):\d{2,5}(?=[/,\s]|$)"),
    re.compile(r"(?:[_-]|^PG|^DB)(?:host|hostname|addr|address)=([\w.-]+)$", re.IGNORECASE),
)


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
            conflict = next(_host_network_conflicts(key, specs, services), "")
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


def _host_network_conflicts(key: str, specs: Mapping[str, ServiceSpec], services: Map) -> Iterator[str]:
    """Yield each reason why the service `key` needs a network of its own. `specs` has the keys of `services`.

    Such a service works only if its `network_mode: host` is ignored, as in Docker Swarm.
    """
    spec = specs[key]
    may_share_node = max_replicas(spec) > 1 and spec.task.placement.max_replicas != 1
    for port in spec.endpoint.ports:
        if port.published_port not in (0, port.target_port):
            yield f"it maps the port {port.published_port}:{port.target_port}"
        elif port.host_address or port.interface or port.proxy_protocol:
            yield f"port {port.target_port} has an address, an interface or the PROXY protocol"
        elif may_share_node and port.publish_mode == PortConfig.PUBLISH_MODE_INGRESS:
            yield f"its replicas share port {port.target_port}"
    yield from (f"it sets the sysctl {name}" for name in sorted(spec.task.container.sysctls) if name.startswith("net."))
    servers = {name: server for server, server_spec in specs.items() for name in _dns_names(server_spec)}
    for client, client_spec in specs.items():
        hosts = _named_hosts(client_spec, services[client]) & servers.keys()
        for server in sorted({servers[host] for host in hosts} - {client}):
            if key in (client, server):
                yield f"{client} connects to {server} by name"


def _dns_names(spec: ServiceSpec) -> list[str]:
    names = [spec.annotations.name, *(alias for attachment in spec.task.networks for alias in attachment.aliases)]
    return [*names, *(f"tasks.{name}" for name in names)]


def _named_hosts(spec: ServiceSpec, service: Map) -> set[str]:
    """The hosts that the service looks up in DNS, as far as its settings show."""
    container = spec.task.container
    texts = (*container.env, *container.command, *container.args)
    hosts = {host for text in texts for pattern in _HOSTS for host in pattern.findall(text)}
    hosts.update(link.partition(":")[0] for link in service.get("links", ()))
    return hosts.difference(*map(str.split, container.hosts))
