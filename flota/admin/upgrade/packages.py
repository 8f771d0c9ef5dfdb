"""Transfers package files: from the user's computer to nodes, and from a node to the user's computer."""

import asyncio
import hashlib
import os
import tempfile
from collections.abc import AsyncIterator, Iterable, Mapping, Sequence
from dataclasses import dataclass
from pathlib import Path

import grpc.aio

from flota.admin.packaging.versions import debian_version, own_version
from flota.admin.upgrade.plan import in_order, is_manager, name_of
from flota.client.errors import ClientError
from flota.client.reconnect import until_answered
from flota.client.session import Session
from flota.integrations.package_files import CHUNK_SIZE, BadPackage, describe, pack_installed, running_version
from flota.terminal.failures import BadFlag, CommandFailed
from flota.terminal.output.screen import echo
from flota.v1.objects_pb2 import Node
from flota.v1.upgrades_pb2 import (
    CheckReleasesRequest,
    CopyPackageRequest,
    GetPackageRequest,
    NodeRelease,
    Package,
    PackagePart,
)
lazy from flota.admin.packaging.contents import make_package
lazy from flota.admin.packaging.libraries import own_architecture

# Limit of concurrent copies, which pass through the leader and compete with its other work.
_MAX_COPIES = 3
# Seconds for one transfer: 60 MB at 300 kbit/s.
_TRANSFER_TIMEOUT = 1800.0


@dataclass(frozen=True)
class PackageFile:
    """A package on this computer."""

    path: Path
    package: Package


class NoSwarmPackage(CommandFailed):
    """The swarm, whose leader runs `version`, has no package for an architecture."""

    def __init__(self, message: str, version: str) -> None:
        super().__init__(message)
        self.version = version


def package_folder() -> tempfile.TemporaryDirectory[str]:
    """Return a folder to build packages in. Debian 13 keeps /tmp in memory, of which a small machine has too little."""
    is_on_disk = "TMPDIR" not in os.environ and os.access("/var/tmp", os.W_OK)
    return tempfile.TemporaryDirectory(dir="/var/tmp" if is_on_disk else None)


async def own_package(architecture: str, folder: Path, version: str = "") -> PackageFile:
    """Build the package of this command in `folder`, by default with its release's version. Raises CommandFailed."""
    version = version or own_version()
    echo(f"making the package of flota {version} for {architecture}")
    try:
        return await asyncio.to_thread(_own_package, architecture, folder, version)
    except BadPackage as error:
        raise CommandFailed(
            f"cannot make flota's package for {architecture}: {error} (or give --package FILE)"
        ) from None


def _own_package(architecture: str, folder: Path, version: str) -> PackageFile:
    # Repack the installed files, which needs no package index.
    if running_version() == version and architecture == own_architecture():
        pack_installed(running_version(), path := folder / "own.deb")
    else:
        path = make_package(version, architecture, folder)
    return PackageFile(path, describe(path))


def read_files(paths: Iterable[Path]) -> dict[str, PackageFile]:
    """The files of --package, by architecture. Raises BadFlag."""
    files: dict[str, PackageFile] = {}
    for path in paths:
        try:
            package = describe(path)
        except BadPackage as error:
            raise BadFlag(f"invalid --package {path}: {error} (make deb builds one)") from None
        for other in files.values():
            if other.package.version != package.version or other.package.architecture == package.architecture:
                raise BadFlag(
                    f"invalid --package {path} beside {other.path}: one version, and one file for each architecture"
                )
        files[package.architecture] = PackageFile(path, package)
    return files


async def distribute(
    session: Session, files: Mapping[str, PackageFile], nodes: Sequence[Node], releases: Mapping[str, NodeRelease]
) -> None:
    """Send each node the package for its architecture. Each file is uploaded only once. Raises CommandFailed."""
    slots = asyncio.Semaphore(_MAX_COPIES)

    async def transfer(node: Node, file: PackageFile, source_id: str) -> Package:
        if not source_id:
            return await session.upgrades.PutPackage(_parts(node.id, file), timeout=_TRANSFER_TIMEOUT)
        request = CopyPackageRequest(
            node_id=node.id, source_id=source_id, version=file.package.version, sha256=file.package.sha256
        )
        return await session.upgrades.CopyPackage(request, timeout=_TRANSFER_TIMEOUT)

    async def send(node: Node, file: PackageFile, source_id: str) -> None:
        try:
            async with slots:
                kept = await until_answered(session, lambda: transfer(node, file, source_id))
        except ClientError as why:
            raise CommandFailed(f"{name_of(node)} did not get the package, no node was upgraded: {why}") from None
        if kept != file.package:
            raise CommandFailed(f"{name_of(node)} got another package than {file.path}; no node was upgraded")
        echo(f"{name_of(node)}: has the package")

    for architecture, file in files.items():
        # Upload to the leader first, because the copies to the other nodes pass through it.
        wanting = [node for node in reversed(in_order(nodes)) if releases[node.id].architecture == architecture]
        having = [node for node in wanting if file.package in releases[node.id].packages]
        lacking = [node for node in wanting if file.package not in releases[node.id].packages]
        if lacking and not having:
            having.append(lacking.pop(0))
            await send(having[0], file, "")
        copies = [asyncio.create_task(send(node, file, having[0].id)) for node in lacking]
        try:
            await asyncio.gather(*copies)
        finally:
            for copy in copies:
                copy.cancel()
            await asyncio.gather(*copies, return_exceptions=True)


async def _parts(node_id: str, file: PackageFile) -> AsyncIterator[PackagePart]:
    yield PackagePart(node_id=node_id, package=file.package)
    with file.path.open("rb") as content:
        while data := content.read(CHUNK_SIZE):
            yield PackagePart(data=data)


async def swarm_package(session: Session, nodes: Sequence[Node], architecture: str, folder: Path) -> PackageFile:
    """Fetch the package of the leader's release into `folder`. Raises CommandFailed, AioRpcError.

    Only managers are asked: a worker's package would run as root on the new machine, which may become a manager.
    """
    leader = next((node for node in nodes if node.manager_status.leader), None)
    if leader is None:
        raise CommandFailed("the swarm has no leader at the moment: try again")
    [own] = await _releases(session, [leader])
    if why := own.error:
        version = own.running or debian_version(leader.description.engine.version)
        raise NoSwarmPackage(f"the swarm has no package of flota {version} to give ({name_of(leader)}: {why})", version)
    why = "no manager has that architecture and release"
    managers = [node for node in nodes if is_manager(node) and node.id != leader.id]
    for group in ([leader], managers):
        for release in await _releases(session, group):
            if (release.running, release.architecture) == (own.running, architecture):
                try:
                    return await _fetch(session, release, folder / f"{architecture}.deb")
                except grpc.aio.AioRpcError as error:
                    why = str(error.details())
    raise NoSwarmPackage(f"the swarm has no package of flota {own.running} for {architecture} ({why})", own.running)


async def _releases(session: Session, nodes: Sequence[Node]) -> list[NodeRelease]:
    if not nodes:
        return []
    request = CheckReleasesRequest(node_ids=[node.id for node in nodes])
    return [release async for release in session.upgrades.CheckReleases(request)]


async def _fetch(session: Session, source: NodeRelease, path: Path) -> PackageFile:
    package, digest = Package(), hashlib.sha256()
    request = GetPackageRequest(node_id=source.node_id, version=source.running)
    with path.open("wb") as file:
        async for part in session.upgrades.GetPackage(request, timeout=_TRANSFER_TIMEOUT):
            if part.HasField("package"):
                package = part.package
            file.write(part.data)
            digest.update(part.data)
    if digest.hexdigest() != package.sha256:
        raise CommandFailed("the swarm's package arrived damaged: try again, or give --package FILE")
    return PackageFile(path, package)
