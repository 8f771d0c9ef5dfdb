"""Gathers the facts for a take-over's plan from Docker, flota and the machine's files. It changes nothing."""

from __future__ import annotations

import asyncio
import os
import stat
import time
from collections.abc import Iterable, Iterator, Sequence
from contextlib import suppress
from itertools import islice
from pathlib import Path

from flota.cli.session import Session
from flota.cli.take_over.docker import Docker
from flota.cli.take_over.facts import DockerImage, Facts, Size, containers_of
from flota.cli.take_over.journal import Journals
from flota.client.image_pins import is_in_registry
from flota.client.stacks.inventory import services_of
from flota.specs.image_ownership import image_key
from flota.stacks.compose.loading import project_folder
from flota.stacks.default_files import DEFAULT_FILES
from flota.stacks.model import Stack
from flota.v1.control_pb2 import ListFilters, ListNetworksRequest, ListNodesRequest, ListTasksRequest
from flota.v1.image_references import ImageReference
from flota.v1.local_pb2 import ListVolumesRequest
from flota.v1.specs_pb2 import ServiceSpec
from flota.v1.types_pb2 import Mount

# A bind mount may be a whole disk of media files, of which the plan needs no exact size.
_MEASURE_SECONDS = 10.0
_SYSTEM_FOLDERS = ("/dev", "/proc", "/run", "/sys", "/var/run")
# The limits of the search for container names, for each bind mount.
_MAX_SEARCHED_FILES = 200
_MAX_SEARCHED_BYTES = 256 << 10


async def survey(
    session: Session, docker: Docker, journals: Journals, stack: Stack, files: Sequence[str], node_id: str
) -> Facts:
    """Return the facts. `files` are the command's Compose files, if it names any."""
    facts = Facts(stack, await docker.containers(sizes_of_project=stack.name), await docker.volumes())
    facts.journal = journals.read(stack.name)
    facts.shared_volumes = journals.volumes_of_others(stack.name)
    await asyncio.to_thread(_locate_files, facts, files)
    await _read_flota(session, facts, node_id)
    images = await asyncio.gather(*(_image(session, docker, spec, facts) for spec in stack.services))
    facts.images = {spec.annotations.name: image for spec, image in zip(stack.services, images, strict=True) if image}
    facts.sizes = {path: await asyncio.to_thread(measure, path) for path in _paths(facts)}
    binds = {mount.source for container in facts.own for mount in container.mounts if not mount.volume}
    facts.texts = await asyncio.to_thread(_small_texts, binds - set(facts.data_folders.values()), facts.compose_files)
    return facts


def _locate_files(facts: Facts, files: Sequence[str]) -> None:
    files = files or [next(name for name in DEFAULT_FILES if os.path.isfile(name))]
    if "-" not in files:
        used = (file for container in facts.own for file in container.compose_files)
        read = set(map(os.path.realpath, files))
        facts.compose_files = read | {file for file in used if os.path.realpath(file) in read}
    folder = project_folder(files[0])
    facts.data_folders = {name: os.path.normpath(f"{folder}/{shown}") for name, shown in facts.stack.local_data.items()}


async def _read_flota(session: Session, facts: Facts, node_id: str) -> None:
    nodes = (await session.control.ListNodes(ListNodesRequest())).nodes
    elsewhere = [volume for node in nodes if node.id != node_id for volume in node.description.volumes]
    volumes = dict.fromkeys((volume.name for volume in elsewhere), False)
    volumes |= {volume.name: True for volume in elsewhere if not volume.is_empty}
    # This node's description may lag behind a `volume rm`, so ask the node itself.
    names = sorted({mount.source for mount in _mounts(facts.stack) if mount.type == Mount.TYPE_VOLUME})
    for volume in (await session.agent.ListVolumes(ListVolumesRequest())).volumes:
        if volume.name in names:
            has_files = not volume.options and await asyncio.to_thread(_has_entries, volume.mountpoint)
            volumes[volume.name] = volumes.get(volume.name, False) or has_files
    networks = (await session.control.ListNetworks(ListNetworksRequest())).networks
    facts.flota_volumes = volumes
    facts.flota_networks = {network.spec.annotations.name for network in networks}
    facts.node = next(node for node in nodes if node.id == node_id)
    facts.has_other_nodes = len(nodes) > 1
    await _read_services(session, facts)


async def _read_services(session: Session, facts: Facts) -> None:
    services = await services_of(session, facts.stack.name)
    if not services:
        return
    facts.is_deployed = True
    names = {service.id: service.spec.annotations.name for service in services}
    facts.deployed_constraints = {names[service.id]: service.spec.task.placement.constraints for service in services}
    tasks = (await session.control.ListTasks(ListTasksRequest(filters=ListFilters(service_ids=names)))).tasks
    facts.placed_elsewhere = {names[task.service_id] for task in tasks if task.node_id not in ("", facts.node.id)}


async def _image(session: Session, docker: Docker, spec: ServiceSpec, facts: Facts) -> DockerImage | None:
    """Return the image that Docker runs for a service. Its tag may have moved since, even to another major version."""
    name = spec.task.container.image
    reference = name
    for container in containers_of(spec, facts):
        if facts.stack.build_of(spec) is not None or image_key(container.image_name) == image_key(name):
            reference = container.image_id
    described = await docker.image(reference)
    if described is None:
        return None
    repository = ImageReference.parse(name).familiar_name
    for pinned in described.get("RepoDigests") or ():
        if ImageReference.parse(pinned).familiar_name == repository and await is_in_registry(session, pinned):
            return DockerImage(described["Id"], described["Size"], pinned.partition("@")[2])
    return DockerImage(described["Id"], described["Size"])


def _mounts(stack: Stack) -> Iterator[Mount]:
    for spec in stack.services:
        yield from spec.task.container.mounts


def _paths(facts: Facts) -> set[str]:
    """Return the paths whose sizes the plan may show."""
    mounts = list(_mounts(facts.stack))
    names = {mount.source for mount in mounts}
    paths = {mount.source for container in facts.own for mount in container.mounts}
    paths |= {mount.source for mount in mounts if mount.type == Mount.TYPE_BIND}
    paths |= {one.path for one in facts.docker_volumes.values() if one.project == facts.stack.name or one.name in names}
    return paths | set(facts.data_folders.values())


def _has_entries(folder: str) -> bool:
    with suppress(FileNotFoundError), os.scandir(folder) as entries:
        return any(entries)
    return False


def _is_of_system(path: str) -> bool:
    return path in ("", "/") or any(Path(path).is_relative_to(folder) for folder in _SYSTEM_FOLDERS)


def measure(path: str, seconds: float = _MEASURE_SECONDS) -> Size:
    """Return the disk space of a file, or of a directory on its own file system."""
    try:
        top = os.stat(path)
    except OSError:
        return Size()
    if not stat.S_ISDIR(top.st_mode):
        return Size(top.st_size, has_files=stat.S_ISREG(top.st_mode), is_folder=False)
    # Docker may keep its volumes anywhere, also under /run.
    if _is_of_system(path) and not path.endswith("/_data"):
        return Size()
    deadline = time.monotonic() + seconds
    total = 0
    has_files = False
    for _, status in _walk(path):
        if time.monotonic() > deadline:
            return Size(total, has_files=True, is_complete=False)
        total += status.st_blocks * 512
        has_files = has_files or not stat.S_ISDIR(status.st_mode)
    return Size(total, has_files)


def _walk(top: str) -> Iterator[tuple[str, os.stat_result]]:
    """Yield the entries below a directory. Containers may be deleting them meanwhile."""
    device = os.stat(top).st_dev
    folders = [top]
    while folders:
        with suppress(OSError), os.scandir(folders.pop()) as entries:
            for entry in entries:
                with suppress(OSError):
                    status = entry.stat(follow_symlinks=False)
                    if stat.S_ISDIR(status.st_mode) and status.st_dev == device:
                        folders.append(entry.path)
                    yield entry.path, status


def _small_texts(sources: Iterable[str], skipped: Iterable[str]) -> dict[str, str]:
    texts = {}
    for source in sorted(source for source in sources if not _is_of_system(source)):
        with suppress(OSError):
            files = _walk(source) if os.path.isdir(source) else [(source, os.stat(source))]
            for path, status in islice(files, _MAX_SEARCHED_FILES):
                is_small = stat.S_ISREG(status.st_mode) and status.st_size <= _MAX_SEARCHED_BYTES
                if is_small and path not in skipped and b"\0" not in (content := Path(path).read_bytes()):
                    texts[path] = content.decode(errors="replace")
    return texts
