"""Applies one change of a plan through `operations/`. Used for both trial and real transactions."""

import copy
from collections.abc import Callable, Collection, Iterable

from flota.manager.controllers.stacks.first_host_access import drop_later_changes
from flota.manager.controllers.stacks.members import spec_at
from flota.manager.operations import Operation
from flota.manager.operations.admission.proposal import Intent, Origin
from flota.manager.operations.images.signatures import Proofs, Wanted
from flota.manager.operations.networks import networks
from flota.manager.operations.secrets import secrets_and_configs
from flota.manager.operations.services import services
from flota.manager.operations.swarm.git_sync import declared_form
from flota.manager.store import Transaction
from flota.rpc.errors import InvalidArgument, NotFound
from flota.specs.services.service_tasks import becomes_job
from flota.specs.services.task_images import images_of
from flota.stacks.changes import CREATE, REMOVE, UPDATE
from flota.stacks.difference import differing_fields, merged
from flota.v1.objects_pb2 import Service
from flota.v1.specs_pb2 import ServiceSpec
from flota.v1.stack_pb2 import StackChange


def write(
    tx: Transaction,
    op: Operation,
    change: StackChange,
    warn: Callable[[str], object] = lambda text: None,
    deployed: Collection[str] = (),
) -> Service | None:
    """Apply the change, and return the service that it created or updated, if any. Errors propagate."""
    if change.action == REMOVE:
        remove(tx, op, change.kind, change.object_id)
        return None
    op.proofs.update({Wanted(each.image, tuple(each.keys)): each.pinned for each in change.proofs})
    updates = change.action == UPDATE
    match change.WhichOneof("content"):
        case "service" if updates:
            return _update_service(tx, op, change, warn, deployed)
        case "service":
            return services.create_service(tx, op, change.service, origin=_origin_of(change))
        case "network" if change.action == CREATE:
            networks.create_network(tx, op, change.network)
        case "secret" if updates:
            secrets_and_configs.relabel_file(tx, op, secrets_and_configs.SECRET, change.object_id, change.secret)
        case "secret":
            secrets_and_configs.create_file(tx, op, secrets_and_configs.SECRET, change.secret)
        case "config" if updates:
            secrets_and_configs.relabel_file(tx, op, secrets_and_configs.CONFIG, change.object_id, change.config)
        case "config":
            secrets_and_configs.create_file(tx, op, secrets_and_configs.CONFIG, change.config)
        case _:
            raise InvalidArgument(
                f"this manager does not know the change of {change.kind} {change.name}: upgrade flota"
            )
    return None


def add_proofs(changes: Iterable[StackChange], proofs: Proofs) -> None:
    """Store verified signatures with the changes that need them, so that the run does not contact a registry."""
    by_image = {wanted.image: (wanted, pinned) for wanted, pinned in proofs.items()}
    for change in changes:
        for image in set(images_of(change.service.task)) & by_image.keys():
            wanted, pinned = by_image[image]
            change.proofs.add(image=image, keys=wanted.keys, pinned=pinned)


def _update_service(
    tx: Transaction, op: Operation, change: StackChange, warn: Callable[[str], object], deployed: Collection[str]
) -> Service:
    stored = tx.services.get(change.object_id)
    if stored is None:
        raise NotFound("it was removed during the deploy")
    if change.HasField("fields"):
        # A user may have changed the service since the plan was made, for example during a release command.
        live = declared_form(tx, stored.spec)
        spec = merged(live, change.service, change.fields.paths)
        if stored.update_status.paused_by_user and not differing_fields(live, spec):
            # Writing the same spec would resume the update.
            return stored
    else:
        spec = _with_later_changes(tx, change, stored)
    if dropped := drop_later_changes(tx, spec, change.service, stored):
        warn(dropped)
    # Undoing a `service update --force` that came after the plan would restart the tasks once more.
    spec.task.force_update = stored.spec.task.force_update
    return services.update_service(tx, op, stored.id, spec, origin=_origin_of(change, deployed))


def _origin_of(change: StackChange, deployed: Collection[str] = ()) -> Origin:
    if not change.goes_back:
        return Origin(Intent.DEPLOY, deployed=deployed)
    # Only the undoing of drift goes back field by field.
    return Origin(Intent.STACK_ROLLBACK, has_passed=change.has_run, undoes_drift=change.HasField("fields"))


def _with_later_changes(tx: Transaction, change: StackChange, stored: Service) -> ServiceSpec:
    """The spec of `change`, with the fields that users have changed since the plan was made."""
    planned = spec_at(tx, stored, change.planned_version)
    if (
        planned is None
        or stored.spec_version.index <= change.planned_version
        or becomes_job(stored.spec, change.service)
    ):
        return copy.deepcopy(change.service)
    live = declared_form(tx, stored.spec)
    spec = merged(change.service, live, differing_fields(declared_form(tx, planned), live))
    spec.task.container.registry_auth = change.service.task.container.registry_auth
    return spec


def remove(tx: Transaction, op: Operation, kind: str, id: str) -> None:
    """Remove an object, unless it is gone already."""
    if kind == "service" and tx.services.get(id) is not None:
        services.remove_service(tx, op, id)
    elif kind == "network" and tx.networks.get(id) is not None:
        networks.remove_network(tx, op, id)
    elif kind == "secret" and tx.secrets.get(id) is not None:
        secrets_and_configs.remove_file(tx, op, secrets_and_configs.SECRET, id)
    elif kind == "config" and tx.configs.get(id) is not None:
        secrets_and_configs.remove_file(tx, op, secrets_and_configs.CONFIG, id)
