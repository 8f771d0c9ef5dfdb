"""Applies the settings of a Compose file that releases before 0.5.0 ignored. Pure.

Services that those releases created do not get them. An unchanged file would otherwise replace their tasks, or take
them off the networks on which other services reach them.
"""

import copy
from collections.abc import Mapping

from flota.specs.findings import Finding, Severity
from flota.specs.messages.command_lines import shell_words
from flota.specs.messages.diagnostics import offer
from flota.specs.networks.network_options import HOST
from flota.stacks.model import Stack
from flota.v1.objects_pb2 import Service
from flota.v1.specs_pb2 import ServiceSpec
from flota.v1.stack_pb2 import StackSpec


def apply_additions(stack: Stack, existing: Mapping[str, Service]) -> list[Finding]:
    """Move the stack's additions into its specs. Return a finding for each service that does not get them."""
    findings, specs = [], []
    for spec in stack.services:
        name = spec.annotations.name
        if name not in stack.additions:
            specs.append(spec)
        elif name not in existing or existing[name].takes_additions:
            additions = stack.additions[name]
            on_host = additions.host_network
            if on_host and (conflict := additions.host_network_conflict):
                on_host = _is_on_host(existing.get(name))
                text = (
                    f"network_mode: host {'stays in effect, although' if on_host else 'is ignored, because'} {conflict}"
                )
                findings.append(stack.located(Finding(text, service=name, key="network_mode")))
            specs.append(_merged(spec, additions, on_host=on_host))
        else:
            specs.append(spec)
            text = f"a service from before release 0.5.0 ignores {', '.join(stack.additions[name].keys)}"
            remedy = (
                "to apply that, " + offer(f"flota service rm {shell_words(name)}", "run `{}`") + " and deploy again"
            )
            findings.append(Finding(text, Severity.NOTE, remedy=remedy, service=name))
    stack.services = specs
    stack.additions = {}
    return findings


def withhold_host_network(stack: Stack, existing: Mapping[str, Service]) -> list[Finding]:
    """Ignore a new `network_mode: host` of a user who may not use it. Earlier releases deployed such a file."""
    findings = []
    for name, additions in sorted(stack.additions.items()):
        if additions.host_network and not additions.host_network_conflict and not _is_on_host(existing.get(name)):
            stack.additions[name] = copy.deepcopy(additions)
            stack.additions[name].host_network = False
            findings.append(Finding("network_mode: host is ignored, because it needs the role admin", service=name))
    return list(map(stack.located, findings))


def _is_on_host(service: Service | None) -> bool:
    return service is not None and any(network.target == HOST for network in service.spec.task.networks)


def _merged(original: ServiceSpec, additions: StackSpec.Additions, *, on_host: bool) -> ServiceSpec:
    spec = copy.deepcopy(original)
    networks = {network.target: network for network in additions.networks}
    for network in spec.task.networks:
        if network.target in networks and not on_host:
            # The service's own name stays last, as in an exported file.
            network.aliases[:] = [*networks[network.target].aliases, *network.aliases]
    mounts = {mount.target: mount for mount in additions.mounts}
    for mount in spec.task.container.mounts:
        if mount.target in mounts:
            mount.MergeFrom(mounts[mount.target])
    if on_host:
        del spec.task.networks[1:], spec.endpoint.ports[:]
        for network in spec.task.networks:
            network.target = HOST
    return spec
