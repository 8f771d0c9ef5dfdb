"""Leaves out the aliases from `container_name` and `links` that another stack has, or that the caller may not claim."""

import asyncio
import copy
from collections.abc import Mapping

from flota.manager.access.permissions import stack_of
from flota.manager.access.traffic_rights import TASK_NAMES
from flota.manager.operations.admission.name_claims import added_names, needs_admin
from flota.manager.store import Store
from flota.rpc.auth.callers import Caller
from flota.specs.access.ownership import ADDED_NAMES, dns_names
from flota.specs.findings import Finding
from flota.specs.networks.network_options import CEDED_CLAIM
from flota.stacks.model import Stack
from flota.stacks.translation.names import WITHHELD_NAMES
from flota.v1.objects_pb2 import Network, Service
from flota.v1.stack_pb2 import StackSpec


class _SharedNetwork:
    """The names that services outside a stack have on one network."""

    def __init__(self, store: Store, network: Network, stack: str) -> None:
        self.network = network
        self._service_names: set[str] = set()
        self._aliases: set[str] = set()
        for service in store.services.by("network", network.id):
            if stack_of(service.spec.annotations) != stack:
                self._service_names.update(dns_names(service.spec.annotations))
                self._aliases.update(self._aliases_of(service), [service.spec.task.container.hostname.lower()])

    def objection(self, name: str, stored: Service, caller: Caller) -> str:
        """Return why the service does not get the lower-case name, or ""."""
        names = {name, TASK_NAMES.sub("", name)}
        is_new = name not in self._aliases_of(stored)
        if self.is_reserved(name, stored) or (is_new and names & self._aliases):
            return "it names a service outside this stack"
        return "a name with a dot needs the role admin" if is_new and needs_admin(caller, self.network, name) else ""

    def is_reserved(self, name: str, stored: Service) -> bool:
        """Whether the name is, or has been, the own name of a service outside the stack."""
        return (
            not self._service_names.isdisjoint((name, TASK_NAMES.sub("", name)))
            or stored.name_claims.get(f"{self.network.id}/{name}") == CEDED_CLAIM
            or (name in _withheld_from(stored) and name not in self._aliases_of(stored))
        )

    def _aliases_of(self, service: Service) -> set[str]:
        attachments = (attachment for attachment in service.spec.task.networks if attachment.target == self.network.id)
        return {alias.lower() for attachment in attachments for alias in attachment.aliases}


def _withheld_from(service: Service) -> list[str]:
    return service.spec.annotations.labels.get(WITHHELD_NAMES, "").split(",")


async def withhold_names(store: Store, caller: Caller, stack: Stack, existing: Mapping[str, Service]) -> list[Finding]:
    """Remove such aliases from the stack's additions, and return a warning for each."""
    targets = {attachment.target for additions in stack.additions.values() for attachment in additions.networks}
    networks = {}
    for target in sorted(targets):
        if (network := store.networks.by_name(target) or store.networks.get(target)) is not None:
            networks[target] = _SharedNetwork(store, network, stack.name)
            await asyncio.sleep(0)
    findings = []
    for index, spec in enumerate(stack.services):
        name = spec.annotations.name
        stored = existing.get(name, Service(takes_additions=True))
        if name not in stack.additions or not stored.takes_additions:
            continue
        additions = stack.additions[name] = copy.deepcopy(stack.additions[name])
        key = "container_name" if "container_name" in additions.keys else "links"
        reserved = set()
        for attachment in (attachment for attachment in additions.networks if attachment.target in networks):
            shared = networks[attachment.target]
            for alias in list(attachment.aliases):
                if reason := shared.objection(alias.lower(), stored, caller):
                    attachment.aliases.remove(alias)
                    if shared.is_reserved(alias.lower(), stored):
                        reserved.add(alias.lower())
                    text = f"{key}: {alias} is left out on network {attachment.target}, because {reason}"
                    findings.append(Finding(text, remedy=f"connect to {name} instead", service=name, key=key))
        # The labels keep a service's name reserved while that service is removed and created again.
        labels = {WITHHELD_NAMES: reserved, ADDED_NAMES: _cedable(stack.name, additions, stored)}
        stack.services[index] = labelled = copy.deepcopy(spec)
        labelled.annotations.labels.update({label: ",".join(sorted(names)) for label, names in labels.items() if names})
    return list(map(stack.located, findings))


def _cedable(stack: str, additions: StackSpec.Additions, stored: Service) -> set[str]:
    """The added aliases of the form STACK_SERVICE on shared networks."""
    shared = (attachment for attachment in additions.networks if not attachment.target.startswith(f"{stack}_"))
    added = {alias.lower() for attachment in shared for alias in attachment.aliases if "_" in alias}
    # Release 0.5.0 set no label, and an unchanged file must change nothing.
    deployed = {alias.lower() for attachment in stored.spec.task.networks for alias in attachment.aliases}
    return added - deployed.difference(added_names(stored))
