"""Gathers the facts for a take-over's plan from Docker, flota and the machine's files. It changes nothing."""

import asyncio
import copy
import os
import stat
from collections.abc import Iterable, Iterator, Sequence
from contextlib import suppress
from itertools import islice
from pathlib import Path
from typing import Any

from flota.admin.take_over.docker import Docker
from flota.admin.take_over.facts import DockerImage, Facts, containers_of
from flota.admin.take_over.journal import Journals
from flota.admin.take_over.measuring import is_of_system, measure, measure_pass, walk
from flota.admin.take_over.mounts import match_mounts
from flota.base.files import path_checks
from flota.client import volume_data
from flota.client.errors import ClientError
from flota.client.images.image_pins import is_in_registry, registry_digest
from flota.client.stacks.inventory import services_of
from flota.specs.images.image_ownership import image_key
from flota.specs.images.image_references import ImageReference
from flota.specs.task_states import is_terminal
from flota.stacks.compose.loading import project_folder
from flota.stacks.model import Stack
from flota.terminal.session import Session
from flota.v1.control_pb2 import (
    GetClusterRequest,
    ListFilters,
    ListNetworksRequest,
    ListNodesRequest,
    ListServicesRequest,
    ListTasksRequest,
)
from flota.v1.local_pb2 import ListVolumesRequest
from flota.v1.objects_pb2 import Network
from flota.v1.specs_pb2 import NetworkSpec, ServiceSpec
from flota.v1.types_pb2 import Mount

# The limits of the search for container names, for each bind mount.
_MAX_SEARCHED_FILES = 200
_MAX_SEARCHED_BYTES = 256 << 10


async def survey(
    session: Session, docker: Docker, journals: Journals, stack: Stack, files: Sequence[str], node_id: str
) -> Facts:
    """Return the facts. `files` are the command's Compose files."""
    facts = Facts(stack, await docker.containers(sizes_of_project=stack.name), await docker.volumes())
    facts.journal = journals.read(stack.name)
    facts.shared_volumes = journals.volumes_of_others(stack.name)
    await asyncio.to_thread(_locate_files, facts, files)
    await _read_flota(session, facts, node_id)
    images = await asyncio.gather(*(_image(session, docker, spec, facts) for spec in stack.services))
    facts.images = {spec.annotations.name: image for spec, image in zip(stack.services, images, strict=True) if image}
    await _read_docker_details(docker, facts)
    facts.sizes = {path: await asyncio.to_thread(measure, path) for path in _paths(facts)}
    sources = match_mounts(facts).copies.values()
    facts.passes = {source: await asyncio.to_thread(measure_pass, source) for source in sources}
    binds = {mount.source for container in facts.own for mount in container.mounts if not mount.volume}
    facts.texts = await asyncio.to_thread(_small_texts, binds - set(facts.data_folders.values()), facts.compose_files)
    return facts


def _locate_files(facts: Facts, files: Sequence[str]) -> None:
    if "-" not in files:
        used = (file for container in facts.own for file in container.compose_files)
        read = set(map(os.path.realpath, files))
        facts.compose_files = read | {file for file in used if os.path.realpath(file) in read}
    folder = project_folder(files[0])
    facts.data_folders = {name: os.path.normpath(f"{folder}/{shown}") for name, shown in facts.stack.local_data.items()}


async def _read_docker_details(docker: Docker, facts: Facts) -> None:
    image_ids = {container.image_id for container in facts.own} | {image.id for image in facts.images.values()}
    images = {image_id: await docker.image(image_id) for image_id in image_ids}
    facts.image_configs = {image_id: image.get("Config") or {} for image_id, image in images.items() if image}
    names = {name for kind, name in facts.stack.external if kind == "network"}
    names |= {spec.annotations.name for spec in facts.stack.networks}
    networks = {name: await docker.network(name) for name in sorted(names)}
    # Docker also answers for a name that is the beginning of a network's id.
    facts.docker_networks = {name: found for name, found in networks.items() if found and found["Name"] == name}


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
    facts.cluster = (await session.control.GetCluster(GetClusterRequest())).cluster
    facts.flota_volumes = volumes
    copied = [name for name in names if facts.journal is not None and name in facts.journal.volumes]
    facts.used_volumes = [
        name for name in copied if (await volume_data.import_state(session, name, node_id=node_id)).is_used
    ]
    facts.flota_networks = {network.spec.annotations.name: _with_subnets(network) for network in networks}
    if any(attachment.addresses for spec in facts.stack.services for attachment in spec.task.networks):
        facts.flota_addresses = await _addresses_in_use(session, networks)
    facts.node = next(node for node in nodes if node.id == node_id)
    facts.has_other_nodes = len(nodes) > 1
    await _read_services(session, facts)


def _with_subnets(network: Network) -> NetworkSpec:
    spec = copy.deepcopy(network.spec)
    if network.ipam:
        del spec.ipam[:]
        spec.ipam.extend(network.ipam)
    return spec


async def _addresses_in_use(session: Session, networks: Iterable[Network]) -> dict[tuple[str, str], str]:
    names = {network.id: network.spec.annotations.name for network in networks}
    holders = {}

    def note(network_id: str, address: str, holder: str) -> None:
        holders[names.get(network_id, ""), address.partition("/")[0]] = holder

    for service in (await session.control.ListServices(ListServicesRequest())).services:
        for virtual in service.endpoint.virtual_ips:
            note(virtual.network_id, virtual.address, service.spec.annotations.name)
    for task in (await session.control.ListTasks(ListTasksRequest())).tasks:
        for attachment in task.networks if not is_terminal(task) else ():
            for address in attachment.addresses:
                note(attachment.network_id, address, task.service_annotations.name or "a container")
    return holders


async def _read_services(session: Session, facts: Facts) -> None:
    services = await services_of(session, facts.stack.name)
    if not services:
        return
    facts.is_deployed = True
    names = {service.id: service.spec.annotations.name for service in services}
    facts.deployed_constraints = {names[service.id]: service.spec.task.placement.constraints for service in services}
    tasks = (await session.control.ListTasks(ListTasksRequest(filters=ListFilters(service_ids=names)))).tasks
    facts.placed_elsewhere = {names[task.service_id] for task in tasks if task.node_id not in ("", facts.node.id)}


async def dockers_image(docker: Docker, spec: ServiceSpec, facts: Facts) -> Any:
    """Return the description of Docker's image for a service, or None if Docker has none.

    The image that a container runs comes first, because its tag may have moved since, even to another major version.
    The tag comes next: containerd's image store drops an image when a build moves its tag, even under a container.
    """
    name = spec.task.container.image
    is_built = facts.stack.build_of(spec) is not None
    containers = [one for one in containers_of(spec, facts) if is_built or image_key(one.image_name) == image_key(name)]
    references = [*(one.image_id for one in reversed(containers)), *(one.image_name for one in containers), name]
    for reference in dict.fromkeys(references):
        if (described := await docker.image(reference)) is not None:
            return described
    return None


async def _image(session: Session, docker: Docker, spec: ServiceSpec, facts: Facts) -> DockerImage | None:
    name = spec.task.container.image
    described = await dockers_image(docker, spec, facts)
    if described is None:
        return None
    wanted = ImageReference.parse(name)
    known = map(ImageReference.parse, described.get("RepoDigests") or ())
    digests = [pinned.digest for pinned in known if pinned.familiar_name == wanted.familiar_name]
    served = ""
    for digest in digests:
        if not served and await is_in_registry(session, f"{wanted.familiar_name}@{digest}"):
            served = digest
    # With containerd's image store, which alone gives a descriptor, Docker's id is not the one that flota computes.
    pin = served or ("" if described.get("Descriptor") else described["Id"])
    image = DockerImage(described["Id"], described["Size"], served, pin)
    if wanted.digest or facts.stack.build_of(spec) is not None:
        return image
    try:
        return image._replace(has_tag_moved=await registry_digest(session, name) not in digests)
    except ClientError as error:
        return image._replace(why_tag_unchecked=str(error))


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


def _small_texts(sources: Iterable[str], skipped: Iterable[str]) -> dict[str, str]:
    texts = {}
    for source in sorted(source for source in sources if not is_of_system(source)):
        with suppress(OSError):
            files = walk(source) if path_checks.is_dir(source) else [(source, os.stat(source))]
            for path, status in islice(files, _MAX_SEARCHED_FILES):
                is_small = stat.S_ISREG(status.st_mode) and status.st_size <= _MAX_SEARCHED_BYTES
                if is_small and path not in skipped and b"\0" not in (content := Path(path).read_bytes()):
                    texts[path] = content.decode(errors="replace")
    return texts
