"""Records when a service first claimed each of its DNS names. If several stacks use a name, the first keeps it."""

import copy
import re
from collections.abc import Iterator

from flota.manager.access.permissions import needs_role, stack_of
from flota.manager.operations.operation import Operation
from flota.manager.store import Transaction
from flota.rpc.auth.callers import Caller
from flota.specs.access.ownership import ADDED_NAMES
from flota.specs.networks.network_options import CEDED_CLAIM
from flota.specs.stacks.stack_names import allows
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
    attached = {attachment.target for attachment in (stored or Service()).spec.task.networks}
    for attachment in service.spec.task.networks:
        if attachment.target not in attached:
            _reclaim_own_name(tx, service.spec, attachment.target)


def _reclaim_own_name(tx: Transaction, spec: ServiceSpec, network_id: str) -> None:
    """Make other stacks cede a `container_name` that is this STACK_SERVICE name. Their tasks keep running."""
    name, stack = spec.annotations.name, stack_of(spec.annotations)
    network = tx.networks.get(network_id)
    if network is None or not name.startswith(f"{stack}_") or network.spec.annotations.name.startswith(f"{stack}_"):
        return
    key = f"{network_id}/{name.lower()}"
    for other in tx.services.by("name_claim", key):
        is_neighbour = any(one.target == network_id for one in other.spec.task.networks)
        if is_neighbour and name.lower() in added_names(other) and stack_of(other.spec.annotations) != stack:
            changed = copy.deepcopy(other)
            changed.name_claims[key] = CEDED_CLAIM
            tx.update(changed)


def added_names(service: Service) -> list[str]:
    """The names in the service's label ADDED_NAMES."""
    return service.spec.annotations.labels.get(ADDED_NAMES, "").split(",")


def needs_admin(caller: Caller, network: Network, name: str) -> bool:
    """Whether a stack's operator could use the name to answer other stacks' queries for an internet domain."""
    is_foreign = not allows(caller.stacks, stack_of(network.spec.annotations))
    return bool(is_foreign and re.search(r"\.|\{\{", _FIXED_TEMPLATE.sub("", name)))


def _names(spec: ServiceSpec) -> Iterator[tuple[str, str]]:
    """Yield (network, name) for each name that another stack could also use. STACK_SERVICE names are reserved."""
    name, stack = spec.annotations.name, stack_of(spec.annotations)
    own = "" if stack and name.startswith(f"{stack}_") else name
    for attachment in spec.task.networks:
        for one in filter(None, (own, spec.task.container.hostname, *attachment.aliases)):
            yield attachment.target, one.lower()
