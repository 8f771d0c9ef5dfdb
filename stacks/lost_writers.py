"""Keeps a service that a deploy adds from writing to the storage of a service that the file has lost. Pure.

A renamed database would otherwise run twice on one directory. Docker's client sends a file one service at a time, in
any order, so without --prune the leader cannot know what it lacks. There a second copy of a program is refused once.
Any other new service is stored, and waits for the other one.
"""

from collections.abc import Collection, Iterable
from pathlib import PurePosixPath

from flota.specs.services.task_templates import example_task, expand
from flota.specs.volumes.writers import bound_device, data_mounts
from flota.stacks.successors import runs_same_program
from flota.stacks.translation.names import IMAGE
from flota.v1.objects_pb2 import Service


def undeclared(services: Iterable[Service], declared: Collection[str]) -> list[Service]:
    """Return those of a stack's services that a deploy has created, and that are not among the `declared` names."""
    deployed = (service for service in services if IMAGE in service.spec.annotations.labels)
    return [service for service in deployed if service.spec.annotations.name not in declared]


def common_storage(new: Service, lost: Service) -> str:
    """Return a volume or path of the lost service to which both would write, or ""."""
    written = set() if lost.spec.stopped else _written(lost)
    own = _written(new) if written else set()
    return min((one for one in written if any(_overlap(one, other) for other in own)), default="")


def _written(service: Service) -> set[str]:
    task = example_task(service, 1)
    mounts = data_mounts(service.spec.task.container.mounts)
    return {expand(source, task, None) for mount in mounts for source in (mount.source, bound_device(mount))} - {
        "",
        "/",
    }


def _overlap(one: str, other: str) -> bool:
    return PurePosixPath(one).is_relative_to(other) or PurePosixPath(other).is_relative_to(one)


def refusal(new: Service, lost: Iterable[Service]) -> str:
    """Return why the new service must not be added beside the lost ones, or ""."""
    for service in lost:
        if storage := common_storage(new, service):
            name = service.spec.annotations.name
            kind = "bind source" if storage.startswith("/") else "volume"
            return (
                f"it would write to {kind} {storage}, as does service {name}, which the file has lost: {ways_out(name)}"
            )
    return ""


def refusal_of_copy(new: Service, unsent: Iterable[Service]) -> str:
    """Like `refusal`, for the services that Docker's client has not sent yet, and that run the same program."""
    why = refusal(new, (service for service in unsent if runs_same_program(new.spec, service.spec)))
    return why and f"{why} (if the file has both, repeat the deploy: Docker's client sends them in any order)"


def ways_out(name: str) -> str:
    """Return what a user can do about the lost service of this name."""
    return f"deploy with --prune, which stops {name} first; or declare both services, which may then share it"
