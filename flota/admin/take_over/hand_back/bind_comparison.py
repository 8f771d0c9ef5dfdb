"""Finds the bind mounts whose files on another node may be newer than those that Docker would start on.

The same path may be shared storage. A path passes if no file differs, and if either all were compared or it is on a
network file system. Only a running task can read the other node's files.
"""

import asyncio
import io
import os
import tarfile
from contextlib import suppress
from pathlib import Path

from flota.admin.take_over.hand_back.facts import Facts, RemoteBind
from flota.base.files import path_checks
from flota.base.files.file_systems import is_on_network
from flota.specs.sort_keys import slot_order
from flota.specs.task_states import has_run, is_wanted
from flota.specs.volumes.claims import claims_of
from flota.terminal.session import Session
from flota.terminal.streams.copying import archive_head
from flota.v1.objects_pb2 import Task
from flota.v1.types_pb2 import Mount, TaskState

# A bind mount may be a whole disk of media files, so only the start of its archive is compared.
_COMPARED_BYTES = 64 << 20
_READ_SECONDS = 10.0


async def find_remote_binds(session: Session, facts: Facts) -> list[RemoteBind]:
    """Compare each path that the stack writes only on other nodes."""
    writers = _last_writers(facts)
    local = {mount.source for task, mount in writers if task.node_id == facts.node_id}
    remote = {mount.source: (task, mount) for task, mount in writers if mount.source not in local}
    nodes = {node.id: node for node in facts.nodes}
    found = []
    for path, (task, mount) in remote.items():
        if "{{" in path or task.node_id not in nodes:
            continue
        first, is_complete = await _newer_files(session, task, mount)
        # On shared storage, a program may have removed a file since the first reading.
        if lasting := first and first & (await _newer_files(session, task, mount))[0]:
            found.append(RemoteBind(path, nodes[task.node_id], min(lasting)))
        # The remedy removes Docker's containers and stops the writers before it copies. Its hand-back starts nothing.
        elif not is_complete and (facts.own or is_wanted(task)) and not await asyncio.to_thread(_is_share, path):
            is_file = await asyncio.to_thread(path_checks.is_file, path)
            found.append(RemoteBind(path, nodes[task.node_id], path if is_file else "", is_compared=False))
    return found


def _last_writers(facts: Facts) -> list[tuple[Task, Mount]]:
    """Return each bind source's running writers, or else the last task of each slot that has written to it."""
    tasks = sorted(filter(has_run, facts.tasks), key=slot_order)
    last = {(task.service_id, task.slot or task.node_id): task for task in tasks}
    running = [task for task in tasks if task.status.state == TaskState.TASK_STATE_RUNNING]
    writers = [(task, mount) for task in running for mount in claims_of(task).binds.written.mounts]
    mounted = {mount.source for spec in facts.own_specs for mount in claims_of(spec).binds.written.mounts}
    idle = mounted - {mount.source for _, mount in writers}
    former = ((task, mount) for task in last.values() for mount in claims_of(task).binds.written.mounts)
    return writers + [(task, mount) for task, mount in former if mount.source in idle]


def _is_share(path: str) -> bool:
    return path_checks.exists(path) and is_on_network(Path(path))


async def _newer_files(session: Session, task: Task, mount: Mount) -> tuple[set[str], bool]:
    """Return the newer files that were found, and whether all files were compared."""
    archive, is_complete = await archive_head(session, task.id, mount.target, _COMPARED_BYTES, _READ_SECONDS)
    nested = [Path(other.target) for other in task.spec.container.mounts if other.target != mount.target]
    hidden = [target.relative_to(mount.target) for target in nested if target.is_relative_to(mount.target)]
    return await asyncio.to_thread(newer_files, archive, Path(mount.source), hidden), is_complete


def newer_files(archive: bytes, directory: Path, hidden: list[Path]) -> set[str]:
    """Return the files that the archive of a path has in a newer version, except below the `hidden` ones. Blocks."""
    found = set()
    # The archive may end anywhere.
    with suppress(tarfile.ReadError), tarfile.open(fileobj=io.BytesIO(archive), mode="r:") as members:
        for member in members:
            name = Path(*Path(member.name).parts[1:])
            if member.isfile() and not any(map(name.is_relative_to, hidden)) and _is_newer(member, directory / name):
                found.add(str(directory / name))
    return found


def _is_newer(member: tarfile.TarInfo, file: Path) -> bool:
    try:
        # Opening a file makes an NFS client refresh its attributes.
        with open(os.open(file, os.O_RDONLY | os.O_NONBLOCK), "rb", 0) as opened:
            status = os.fstat(opened.fileno())
    except OSError:
        return True
    # Archives may have whole seconds.
    return (int(member.mtime), member.size) > (int(status.st_mtime), status.st_size)
