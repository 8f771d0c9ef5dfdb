"""Names implicit volumes, and derives their mounts. Pure.

A single replica gets an implicit volume at each path whose files must outlast its task, if it mounts nothing there.
The node makes the volume. Once it is written, the leader records it in `Service.implicit_volumes`. Its mount is never
stored in a spec: `claims_of` joins both lists. See docs/reference/storage.md.
"""

import hashlib
import re
from pathlib import PurePosixPath

from flota.specs.access.ownership import STACK
from flota.specs.services.replicas import has_one_replica
from flota.specs.volumes.copies import is_copied, is_leased
from flota.v1.objects_pb2 import Service, Task
from flota.v1.specs_pb2 import ServiceSpec, TaskSpec
from flota.v1.types_pb2 import Mount, OnLoss

# The label of an implicit volume. Its value is the path in the container.
IMPLICIT = "flota.implicit.path"
_NAME = re.compile(r"(.+)\.[a-zA-Z0-9]*-[0-9a-f]{12}")
_COPY_SETTINGS = ("volume_copies", "volume_copy_every", "volume_copy_pause", "volume_lease", "volume_on_loss")


def name_for(task: Task, path: str, directory: str) -> str:
    """Return the name of the volume that takes the place of a task's own directory. No name is used twice."""
    folder = re.sub("[^a-zA-Z0-9]", "", PurePosixPath(path).name)[:20]
    return f"{task.service_annotations.name}.{folder}-{hashlib.sha256(directory.encode()).hexdigest()[:12]}"


def service_of_implicit(name: str) -> str:
    """Return the name of the service that an implicit volume was made for; empty for another name."""
    match = _NAME.fullmatch(name)
    return match[1] if match else ""


def labels_for(task: Task, path: str) -> dict[str, str]:
    stack = task.service_annotations.labels.get(STACK)
    return {IMPLICIT: path} | ({STACK: stack} if stack else {})


def secrets_digest(task: TaskSpec) -> str:
    """Return a digest of the task's secrets. A secret's id changes with its value."""
    return hashlib.sha256(" ".join(sorted(one.secret_id for one in task.container.secrets)).encode()).hexdigest()[:32]


def are_caches(spec: ServiceSpec) -> bool:
    """Whether the user has asked for a failover that no copy supports, so that the implicit volumes start anew."""
    mounts = spec.task.container.mounts
    return not any(map(is_copied, mounts)) and (spec.lost_after.HasField("duration") or any(map(is_leased, mounts)))


def implicit_mounts(service: Service, spec: ServiceSpec | None = None) -> list[Mount]:
    """Return a mount for each written implicit volume that ties the service. `spec` replaces the service's."""
    spec = spec if spec is not None else service.spec
    if not service.implicit_volumes or not has_one_replica(spec) or are_caches(spec):
        return []
    settings = {"volume_on_loss": OnLoss.ON_LOSS_WAIT}
    # A failover takes all of a task's data, so these volumes get the same copies.
    if (copied := next(filter(is_copied, spec.task.container.mounts), None)) is not None:
        settings = {field.name: value for field, value in copied.ListFields() if field.name in _COPY_SETTINGS}
    mounts = [
        Mount(type=Mount.TYPE_VOLUME, source=name, target=path)
        for path, name in sorted(service.implicit_volumes.items())
    ]
    for mount in mounts:
        mount.MergeFrom(Mount(**settings))  # type: ignore[arg-type]
    return mounts
