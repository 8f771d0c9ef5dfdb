"""Finds the services that the scheduler could start on a node without their data. Pure.

The scheduler sends a single task to the node of its volume. It cannot tell which node has the right files in a path.
"""

from collections.abc import Collection

from flota.admin.take_over.facts import Facts
from flota.specs.constraints import node_fits
from flota.specs.services.replicas import has_one_replica
from flota.specs.volumes.claims import Kind, claims_of, volume_kind
from flota.specs.volumes.writers import is_global
from flota.v1.objects_pb2 import Node
from flota.v1.specs_pb2 import ServiceSpec
from flota.v1.types_pb2 import Mount


def services_to_pin(facts: Facts, volumes: Collection[str]) -> list[ServiceSpec]:
    """Return the services to constrain to this node. `volumes` are those that have Docker's data."""
    if not facts.has_other_nodes:
        return []
    binds = (mount for spec in facts.stack.services for mount in claims_of(spec).binds.touched.mounts)
    paths = {mount.source for mount in binds if facts.size_of(mount.source).has_files}

    def needs_this_node(spec: ServiceSpec, mount: Mount) -> bool:
        if mount.type == Mount.TYPE_BIND:
            return mount.source in paths
        return volume_kind(mount.volume_driver.options) is Kind.DEVICE or (
            mount.source in volumes and not has_one_replica(spec)
        )

    return [
        spec
        for spec in facts.stack.services
        if not is_global(spec)
        # Constraints that exclude this node are the user's decision, as for shared storage.
        and node_fits(spec.task.placement.constraints, facts.node)
        and any(needs_this_node(spec, mount) for mount in spec.task.container.mounts)
    ]


def has_moved(spec: ServiceSpec, facts: Facts) -> bool:
    """Whether the service has left this node since an interrupted take-over deployed it. Its data here is outdated."""
    name = spec.annotations.name
    constraints = facts.deployed_constraints.get(name)
    if constraints is None or pin_to(facts.node) in constraints:
        return False
    return name in facts.placed_elsewhere or not node_fits(constraints, facts.node)


def pin_to(node: Node) -> str:
    """Return the constraint that only this node meets."""
    return f"node.id=={node.id}"
