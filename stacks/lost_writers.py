"""Keeps a service that a deploy adds from writing to the storage of a service that the file has lost. Pure.

A renamed database would otherwise run twice on one directory. Docker's client sends a file one service at a time, in
any order, so without --prune the leader cannot know what it lacks. There the new service is stored, and waits for the
other one.
"""

from collections.abc import Collection, Iterable
from pathlib import PurePosixPath

from flota.specs.messages.diagnostics import Diagnostic, Wording, flag
from flota.specs.services.task_templates import example_task, expand
from flota.specs.volumes.claims import claims_of
from flota.specs.volumes.host_paths import bound_device
from flota.stacks.translation.names import IMAGE
from flota.v1.objects_pb2 import Service


def undeclared(services: Iterable[Service], declared: Collection[str]) -> list[Service]:
    """Return those of a stack's services that a deploy has created, and that are not among the `declared` names."""
    names = set(declared)
    deployed = (service for service in services if IMAGE in service.spec.annotations.labels)
    return [service for service in deployed if service.spec.annotations.name not in names]


def common_storage(new: Service, lost: Service) -> str:
    """Return a volume or path of the lost service to which both would write, or ""."""
    written = set() if lost.spec.stopped else _written(lost)
    own = _written(new) if written else set()
    return min((one for one in written if any(_overlap(one, other) for other in own)), default="")


def _written(service: Service) -> set[str]:
    task = example_task(service, 1)
    mounts = claims_of(service).reusable.written.mounts
    return {expand(source, task, None) for mount in mounts for source in (mount.source, bound_device(mount))} - {
        "",
        "/",
    }


def _overlap(one: str, other: str) -> bool:
    return PurePosixPath(one).is_relative_to(other) or PurePosixPath(other).is_relative_to(one)


class LostWriters:
    """The services that a file has lost, indexed by their storage, so that a whole stack is judged in linear time."""

    def __init__(self, services: Iterable[Service] = ()) -> None:
        self.services = list(services)
        self._writers = [service for service in self.services if not service.spec.stopped]
        # The position of the first service that writes to a path, and of the first that writes below it.
        self._at: dict[PurePosixPath, int] = {}
        self._below: dict[PurePosixPath, int] = {}
        for position, service in enumerate(self._writers):
            for path in map(PurePosixPath, _written(service)):
                self._at.setdefault(path, position)
                for parent in path.parents:
                    self._below.setdefault(parent, position)

    def refusal(self, new: Service) -> Wording:
        """Return why the new service must not be added beside the lost ones, or ""."""
        paths = list(map(PurePosixPath, _written(new))) if self._at else []
        positions = [self._at[one] for path in paths for one in (path, *path.parents) if one in self._at]
        positions += [self._below[path] for path in paths if path in self._below]
        if not positions:
            return ""
        lost = self._writers[min(positions)]
        name, storage = lost.spec.annotations.name, common_storage(new, lost)
        kind = "bind source" if storage.startswith("/") else "volume"
        why = f"it would write to {kind} {storage}, as does service {name}, which the file has lost: "
        return why + ways_out(name)


def ways_out(name: str) -> Diagnostic:
    """Return what a user can do about the lost service of this name."""
    pruning = "deploy with " + flag("--prune") + f", which stops {name} first"
    return pruning + "; or declare both services, which may then share it"
