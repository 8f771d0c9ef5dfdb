"""Records when a service first claimed each of its DNS names. If several stacks use a name, the first keeps it."""

import re
from collections.abc import Iterator

from flota.manager.access.permissions import needs_role, stack_of
from flota.manager.operations.operation import Operation
from flota.manager.store import Transaction
from flota.rpc.auth.callers import Caller
from flota.v1.objects_pb2 import Network, Service
from flota.v1.specs_pb2 import ServiceSpec

# Matches the templates whose value an operator cannot choose. Other templates, such as a label or a string literal,
# could expand to any name.
_FIXED_TEMPLATE = re.compile(r"\{\{-?\s*\.(Service\.(ID|Name)|(Node|Task)\.[\w.]+)\s*-?\}\}", re.IGNORECASE)


def claim_names(tx: Transaction, op: Operation, service: Service, stored: Service | None) -> None:
    """Update `service.name_claims` for its spec. Raises PermissionDenied."""
    before = set(_names(stored.spec)) if stored is not None else set()
    claims, caller = {}, op.caller_in(tx)
    for network_id, name in _names(service.spec):
        key = f"{network_id}/{name}"
        if (network_id, name) in before:
            claims[key] = service.name_claims.get(key, 0)
            continue
        claims[key] = op.next_version()
        network = tx.networks.get(network_id)
        if network is not None and needs_admin(caller, network, name):
            kind = "that may have a dot" if "{{" in name else "with a dot"
            raise needs_role(caller, f"the name {name} {kind}, on shared network {network.spec.annotations.name},")
    service.name_claims.clear()
    service.name_claims.update({key: index for key, index in claims.items() if index})


def needs_admin(caller: Caller, network: Network, name: str) -> bool:
    """Whether a stack's operator could use the name to answer other stacks' queries for an internet domain."""
    is_foreign = caller.stacks and stack_of(network.spec.annotations) not in caller.stacks
    return bool(is_foreign and re.search(r"\.|\{\{", _FIXED_TEMPLATE.sub("", name)))


def _names(spec: ServiceSpec) -> Iterator[tuple[str, str]]:
    """Yield (network, name) for each name that another stack could also use. STACK_SERVICE names are reserved."""
    name, stack = spec.annotations.name, stack_of(spec.annotations)
    own = "" if stack and name.startswith(f"{stack}_") else name
    for attachment in spec.task.networks:
        for one in filter(None, (own, spec.task.container.hostname, *attachment.aliases)):
            yield attachment.target, one.lower()
