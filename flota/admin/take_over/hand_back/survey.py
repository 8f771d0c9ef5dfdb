"""Gathers the facts for a hand-back's plan from Docker, flota and this machine's disks. It changes nothing."""

import asyncio
import os
from collections.abc import Mapping
from contextlib import suppress
from pathlib import Path

import grpc

from flota.admin.take_over.docker import Docker
from flota.admin.take_over.facts import Size
from flota.admin.take_over.hand_back.bind_comparison import find_remote_binds
from flota.admin.take_over.hand_back.destinations import find_destinations
from flota.admin.take_over.hand_back.facts import Disk, Facts
from flota.admin.take_over.hand_back.machine import staging_directory
from flota.admin.take_over.hand_back.plan import has_work
from flota.admin.take_over.hand_back.start import image_names, needed_images
from flota.admin.take_over.measuring import measure, measure_pass
from flota.base.files import path_checks
from flota.base.files.disk_reserve import beyond_reserve
from flota.client.stacks.inventory import tasks_of
from flota.specs.docker_api.go_json import IMAGE_CONFIG, read_json
from flota.specs.volumes.claims import claims_of
from flota.terminal.session import Session
from flota.v1.control_pb2 import ListNetworksRequest, ListNodesRequest, ListServicesRequest
from flota.v1.local_pb2 import InspectImageRequest, InspectImageResponse, ListVolumesRequest
from flota.v1.volumes_pb2 import ListNodeVolumesRequest

_MANAGER_SECONDS = 20.0
_SIZE_SECONDS = 120.0
# Of a bind mount, the plan needs to know only whether it has files.
_BIND_SECONDS = 1.0


async def survey(session: Session, docker: Docker, facts: Facts) -> None:
    """Complete the facts, which have the journal and the containers."""
    await list_services(session, facts)
    if has_work(facts):
        facts.images = {reference: await docker.image(reference) for reference in needed_images(facts)}
        facts.docker_networks = await docker.network_ids_and_names()
    if not facts.involves_flota:
        return
    facts.docker_volumes = await docker.volumes()
    facts.docker_root = await docker.root_directory()
    facts.nodes = (await session.control.ListNodes(ListNodesRequest())).nodes
    networks = (await session.control.ListNetworks(ListNetworksRequest())).networks
    facts.networks = {network.id: network for network in networks}
    if service_ids := [service.id for service in facts.services if service.spec in facts.own_specs]:
        facts.tasks = await tasks_of(session, service_ids)
    await _read_images(session, facts)
    await _measure(session, facts)
    facts.real_paths = await asyncio.to_thread(real_paths, facts)
    facts.remote_binds = await find_remote_binds(session, facts)
    copies = find_destinations(facts).copies
    facts.disks = {directory: await asyncio.to_thread(_disk, directory, copies) for directory in copies}
    facts.mount_points = [directory for directory in copies if await asyncio.to_thread(_is_mount_point, directory)]


async def list_services(session: Session, facts: Facts) -> None:
    """Add the swarm's services. Once Docker has the newest data, a hand-back also works without a manager."""
    if facts.journal.is_in_flota:
        facts.services = (await session.control.ListServices(ListServicesRequest())).services
        return
    try:
        facts.services = (await session.control.ListServices(ListServicesRequest(), timeout=_MANAGER_SECONDS)).services
    except grpc.aio.AioRpcError as error:
        facts.why_services_unknown = error.details() or error.code().name


async def _read_images(session: Session, facts: Facts) -> None:
    """Add the VOLUME paths of each service's image, or of Docker's version if only other nodes have that image."""
    image_volumes = {}
    local_images = set()
    for spec in facts.own_specs:
        if (running := await _local_image(session, spec.task.container.image)) is not None:
            configs = [read_json(running.configuration or b"{}", IMAGE_CONFIG).get("config")]
            tag = image_names(spec)[-1]
            if (tagged := await _local_image(session, tag)) is not None and tagged.image.id == running.image.id:
                local_images.add(tag)
        else:
            configs = [(facts.images.get(old.image_id) or {}).get("Config") for old in facts.containers_of(spec)]
        paths = [path for config in configs for path in (config or {}).get("Volumes") or ()]
        image_volumes[spec.annotations.name] = paths
    facts.image_volumes = image_volumes
    facts.local_images = local_images


async def _local_image(session: Session, reference: str) -> InspectImageResponse | None:
    with suppress(grpc.aio.AioRpcError):
        return await session.agent.InspectImage(InspectImageRequest(reference=reference))
    return None


async def _measure(session: Session, facts: Facts) -> None:
    local = (await session.agent.ListVolumes(ListVolumesRequest())).volumes
    facts.local_volumes = {volume.name: volume for volume in local if not volume.is_copy}
    sizes = {}
    passes = {}
    for name in {*facts.mounted, *facts.taken_over, *facts.left_by_stack, *facts.journal.returns.values()}:
        holders = facts.holders(name)
        if holders and holders[0].id != facts.node_id:
            sizes[name] = await _remote_size(session, holders[0].id, name)
        elif name in facts.local_volumes:
            sizes[name] = await asyncio.to_thread(measure, facts.local_volumes[name].mountpoint)
            passes[name] = await asyncio.to_thread(measure_pass, facts.local_volumes[name].mountpoint)
    for path in {mount.source for spec in facts.own_specs for mount in claims_of(spec).binds.written.mounts}:
        sizes[path] = await asyncio.to_thread(measure, path, _BIND_SECONDS)
    facts.sizes = sizes
    facts.passes = passes


async def _remote_size(session: Session, node_id: str, name: str) -> Size:
    listing = ListVolumesRequest(names=[name], sizes=True, without_holes=True)
    request = ListNodeVolumesRequest(node_id=node_id, request=listing)
    with suppress(grpc.aio.AioRpcError):
        for volume in (await session.volumes.ListVolumes(request, timeout=_SIZE_SECONDS)).volumes:
            return Size(max(volume.size_bytes, 0), has_files=volume.size_bytes != 0)
    return Size(has_files=True, is_complete=False)


def real_paths(facts: Facts) -> dict[str, str]:
    """Resolve the bind mounts of the project's services and containers, and the folders in driver options. Blocks."""
    mounts = [mount for spec in facts.own_specs for mount in spec.task.container.mounts]
    paths = [mount.volume_driver.options.get("device", mount.source) for mount in mounts]
    for old in (old for container in facts.own for old in container.mounts):
        volume = facts.docker_volumes.get(old.volume)
        paths.append(volume.options.get("device", old.source) if volume else old.source)
    return {path: os.path.realpath(path) for path in paths if path.startswith("/")}


def _disk(directory: str, copies: Mapping[str, str]) -> Disk:
    staging = staging_directory(directory, copies)
    existing = next(folder for folder in staging.parents if path_checks.exists(folder))
    free_bytes, _ = beyond_reserve(existing)
    return Disk(existing.stat().st_dev, free_bytes, measure(str(staging)).bytes, measure(directory).bytes)


def _is_mount_point(directory: str) -> bool:
    return Path(directory).resolve().is_mount()
