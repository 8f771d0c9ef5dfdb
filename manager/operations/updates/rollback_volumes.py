"""What a rollback does to a service's implicit volumes. Pure.

`--renew-anon-volumes` is a part of one update, so the rollback of that update undoes it. No other rollback does.
A volume that a mount has given up returns with any rollback that takes this mount away.
"""

from collections.abc import Iterable

from flota.manager.store import ReadTables
from flota.specs.rollout.updates import is_rolling_back
from flota.specs.services.replicas import has_one_replica
from flota.specs.services.service_tasks import is_another
from flota.specs.volumes import kept_paths
from flota.specs.volumes.image_volumes import is_given_up, mount_at
from flota.v1.objects_pb2 import PreviousVolumes, Service, Task


def renew(service: Service, tasks: Iterable[Task]) -> None:
    """Begin without implicit volumes. The count is a new one, also after a renewal that was rolled back."""
    counts = (task.inherited_volumes.renewals for task in tasks)
    service.volume_renewals = 1 + max(service.volume_renewals, service.previous_volumes.renewals, *counts)
    service.ClearField("implicit_volumes")


def note_previous(changed: Service, stored: Service) -> None:
    """Record the volumes that the change leaves as those of the rollback target, unless that has its own."""
    if changed.volume_renewals != stored.volume_renewals and not changed.HasField("previous_volumes"):
        changed.previous_volumes.CopyFrom(
            PreviousVolumes(renewals=stored.volume_renewals, implicit_volumes=stored.implicit_volumes)
        )


def has_previous(service: Service, tables: ReadTables) -> bool:
    """Whether the volumes of `previous_spec` still exist. If a user has removed one, the service keeps its own."""
    names = service.previous_volumes.implicit_volumes.values()
    return all(tables.nodes.by("volume", name) for name in names)


def restore_previous(service: Service) -> None:
    """Return to the volumes of `previous_spec`."""
    if service.HasField("previous_volumes"):
        service.volume_renewals = service.previous_volumes.renewals
        service.ClearField("implicit_volumes")
        service.implicit_volumes.update(service.previous_volumes.implicit_volumes)
        service.ClearField("previous_volumes")


def left_by_renewal(before: Service, after: Service) -> list[str]:
    """Name the written volumes that a renewal, or its rollback, leaves."""
    left = before.implicit_volumes.items() if before.volume_renewals != after.volume_renewals else ()
    return [f"new tasks start without its files in {path}, which stay in volume {name}" for path, name in sorted(left)]


def _uncovered(service: Service, tables: ReadTables) -> dict[str, str]:
    """The given-up volumes that still exist, and that the spec no longer replaces."""
    mounts, given_up = service.spec.task.container.mounts, service.given_up_volumes.items()
    return {
        path: name for path, name in given_up if not is_given_up(path, mounts) and any(tables.nodes.by("volume", name))
    }


def regained(service: Service, tables: ReadTables) -> dict[str, str]:
    """Return by path the given-up volumes that the service uses again, as it has been rolled back."""
    if not (service.went_back or is_rolling_back(service)) or not has_one_replica(service.spec):
        return {}
    mounts = service.spec.task.container.mounts
    return {path: name for path, name in _uncovered(service, tables).items() if mount_at(path, mounts) is None}


def left_given_up(after: Service, tables: ReadTables) -> list[str]:
    """Name the given-up volumes that the service does not get back, although the change keeps writes at their paths."""
    left = _uncovered(after, tables).items() - regained(after, tables).items()
    return [
        f"new tasks start without its former files in {path}, which stay in volume {name}"
        for path, name in sorted(left)
    ]


def replaced_by(service: Service, tasks: Iterable[Task]) -> list[str]:
    """Name the volumes with the edited files that the service's version has replaced. No rollback puts them back."""
    own = (one for one in tasks if kept_paths.has_reported(one) and not is_another(one.spec, service.spec.task))
    paths = (kept for task in own for kept in kept_paths.reported(task.status.container).values())
    return [
        f"the rollback does not put back the changed files in {path} that the update has replaced, "
        f"which are in volume {name}"
        for path, name in sorted({(kept.path, kept.replaced_volume) for kept in paths if kept.replaced_volume})
    ]
