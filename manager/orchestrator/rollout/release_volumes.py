"""Decides which of its service's volumes a release command gets. Pure.

The command exists to change the service's data, so it runs on the data's home, beside the replicas of the old version.
A volume of which the replicas have several directories is left out, as the command could change only one of them.
"""

from flota.manager.eligibility.eligibility import why_excluded
from flota.manager.homes.placement import homes, image_volumes
from flota.manager.orchestrator.model.tasks import is_active
from flota.manager.store import ReadTables, tasks_of
from flota.specs.rollout.lifecycle import runs_or_will_run
from flota.specs.services.task_templates import expand
from flota.specs.task_states import REPLICAS
from flota.specs.volumes.claims import Claim, Kind, claims_of
from flota.specs.volumes.image_volumes import target_of
from flota.specs.volumes.writers import is_global
from flota.v1.objects_pb2 import Service, Task
from flota.v1.types_pb2 import Mount, OnLoss


def release_volumes(service: Service, task: Task, tables: ReadTables) -> list[Mount]:
    """Return the volume mounts for the command. `task` still has all mounts of the service."""
    spec = service.spec
    if (
        not service.HasField("release_without_volumes")
        or service.release_without_volumes.command == spec.release.command
    ):
        return []
    # A new volume must be empty when it receives the files of the image's VOLUME from the replica.
    holder = image_volumes.holder_of(service, tables)
    receiving = image_volumes.paths_at_risk(holder, spec.task) + [
        target_of(mount)
        for _, mount in image_volumes.hiding_mounts(holder, spec.task)
        if holder is not None and image_volumes.is_empty_volume(mount, holder, tables)
    ]
    local = homes.local_volumes(task, tables)
    followed = {claim.name for claim in homes.volume_claims(task, tables)}

    def is_common(claim: Claim) -> bool:
        if is_global(spec):
            return claim.kind is Kind.SHARE
        name = expand(claim.source, task, None)
        return name in followed or name not in local or claim.mount.volume_on_loss == OnLoss.ON_LOSS_EMPTY

    named = (one for one in claims_of(spec).volumes if not one.is_per_slot and target_of(one.mount) not in receiving)
    return [one.mount for one in named if is_common(one)]


def stay_with_replicas(task: Task, tables: ReadTables) -> None:
    """Adjust the constraints of a task that gets volumes, so that it runs where the replicas have their data."""
    replicas = filter(runs_or_will_run, tasks_of(tables, task.service_id, REPLICAS))
    nodes = list(filter(None, (tables.nodes.get(one.node_id) for one in replicas)))
    constraints = task.spec.placement.constraints
    if allowed := [binding.node_ids for binding in homes.volume_bindings(task, tables)]:
        if any(all(node.id in ids for ids in allowed) and why_excluded(task, node, tables) for node in nodes):
            # The volumes cannot move first, because the replicas keep their constraints until the command succeeds.
            del constraints[:]
    elif any(homes.volume_claims(task, tables)):
        # The command gives new volumes their home, and a replica may be tied to its node by other data.
        usable = [node for node in nodes if is_active(node) and not why_excluded(task, node, tables)]
        constraints.extend(f"node.id=={node.id}" for node in usable[:1])
