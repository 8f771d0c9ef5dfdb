"""Runs the program in refresh.py."""

import hashlib
import json
import sys
from pathlib import Path

from flota.base.processes import memory_budgets
from flota.specs.volumes.implicit import secrets_digest
from flota.v1.objects_pb2 import Task
from flota.worker.kept_files.listing import Kind, Version
from flota.worker.kept_files.refresh import Order
from flota.worker.runtime.container import ContainerError
from flota.worker.runtime.execution import processes
from flota.worker.runtime.security.user_namespace import UserNamespace

_REFRESH = "flota.worker.kept_files.refresh"
_REFRESH_LIMIT = 3600.0


def version_of(task: Task, kind: Kind, version_id: str, mount_points: tuple[str, ...] = ()) -> Version:
    """Return the version that the task needs. A secret's id changes with its value."""
    container = task.spec.container
    values = sorted(container.env), sorted(secret.secret_id for secret in container.secrets)
    settings = hashlib.sha256(json.dumps(values).encode()).hexdigest()[:32]
    return Version(kind, version_id, mount_points, settings, secrets_digest(task.spec))


async def run(order: Order, content: Path, data: Path, users: UserNamespace | None) -> None:
    """Update the directory `data` from `content`. Raises ContainerError, OSError."""
    command = [sys.executable, "-P", "-m", _REFRESH, json.dumps(order), str(content), str(data)]
    if users is not None and (seen := users.inside(data)) != data:
        command[-1:] = [str(seen), str(users.path)]
    try:
        done = await processes.run(command, limit=_REFRESH_LIMIT, budget=memory_budgets.PROGRAMS)
    except TimeoutError:
        raise ContainerError(f"updating the image's files in {data} took more than {_REFRESH_LIMIT:g} s") from None
    if done.code != 0:
        raise ContainerError(f"the image's files in {data} could not be updated: {done.output}")
