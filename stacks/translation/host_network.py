"""Finds what contradicts `network_mode: host` in a file, and works only if that key is ignored, as in Docker Swarm."""

import re
from collections.abc import Iterator, Mapping

from flota.specs.services.replicas import max_replicas
from flota.stacks.compose.tree import Map
from flota.v1.specs_pb2 import ServiceSpec
from flota.v1.types_pb2 import PortConfig

# The host in a URL, in HOST:PORT, and in a variable or flag such as DB_HOST or PGHOST.
_HOSTS = (
    re.compile(r"://(?:[^/@\s]*@)?([\w.-]+)(?::\d+)?(?=[/?,\s]|$)"),
    re.compile(r"(?:^|[=,\s])([\w.-]+):\d{2,5}(?=[/,\s]|$)"),
    re.compile(r"(?:[_-]|^PG|^DB)(?:host|hostname|addr|address)=([\w.-]+)$", re.IGNORECASE),
)


def conflicts(key: str, specs: Mapping[str, ServiceSpec], services: Map) -> Iterator[str]:
    """Yield each reason why the service `key` needs a network of its own. `specs` has the keys of `services`."""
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
