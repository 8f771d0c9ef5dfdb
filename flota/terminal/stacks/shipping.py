"""Ships a local folder's mounted files as images, as git sync does for a commit."""

import os
import stat
from collections.abc import Callable
from contextlib import suppress
from pathlib import Path

import grpc

from flota.client.stacks.inventory import services_of
from flota.specs.access.ownership import STACK
from flota.specs.services.task_images import images_of
from flota.specs.volumes.shipped_files import is_placeholder
from flota.stacks.orphaned_data import deployed_storage, how_to_fill
from flota.stacks.project_files import entries, has_content
from flota.terminal.failures import CommandFailed
from flota.terminal.output.screen import echo
from flota.v1.control_pb2 import ListNodesRequest, ListServicesRequest
from flota.v1.local_pb2 import ResolveImageRequest
lazy from flota.base.files import path_checks
lazy from flota.base.processes import blocking_programs
lazy from flota.client.stacks.shipping import ship, use_shipped
lazy from flota.stacks.model import Stack
lazy from flota.terminal.session import Session
lazy from flota.v1.following_pb2 import DeployedStorage

_TIMEOUT = 30.0


class LocalFolder:
    """A project folder on this machine. Unlike a git commit, it may contain data that containers have written."""

    def __init__(self, folder: str) -> None:
        self._folder = Path(folder)

    def inside(self, path: str | Path) -> Path:
        return Path(os.path.realpath(path))

    def check_complete(self, path: Path) -> None:
        """Accept every path: local files are shipped as Compose would mount them."""

    def holds_data(self, folder: Path) -> bool:
        """Whether the folder holds runtime data: it has content, but git tracks at most placeholders in it.

        Without git, look for files with another owner, or for the private folder mode that databases set.
        """
        try:
            if not has_content(folder, self, is_written=True):
                return False
            if _ls_files(self._folder):
                return all(is_placeholder(os.path.basename(name), is_written=True) for name in _ls_files(folder))
            own = self._folder.stat()
            is_private = own.st_mode & ~folder.stat().st_mode & stat.S_IXGRP
            return bool(is_private) or any(status.st_uid != own.st_uid for _, status in entries(folder))
        except PermissionError:
            return True

    def ignored_files(self, path: Path) -> list[Path]:
        folder, pattern = (path, ".") if path_checks.is_dir(path) else (path.parent, f":(literal){path.name}")
        return [folder / name for name in _ls_files(folder, "--others", "--ignored", "--exclude-standard", pattern)]


def _ls_files(folder: Path, *options: str) -> list[str]:
    """The files that git lists in a folder; none without git or a repository. Raises ValueError."""
    try:
        listed = blocking_programs.run(["git", "-C", str(folder), "ls-files", "-z", *options], timeout=_TIMEOUT)
    except FileNotFoundError:
        return []
    if listed.code and "safe.directory" in listed.errors:
        raise ValueError(
            f"git tells files from data, but refuses another user's repository: {listed.last_error.strip()}"
        )
    return listed.output.split("\0")[:-1]


async def read_storage(session: Session) -> Callable[[str], DeployedStorage]:
    """Return a function that describes a stack's volumes and mounts. The stack's name may still be in its files."""
    nodes = (await session.control.ListNodes(ListNodesRequest())).nodes
    services = (await session.control.ListServices(ListServicesRequest())).services

    def storage_of(stack: str) -> DeployedStorage:
        members = (service for service in services if service.spec.annotations.labels.get(STACK) == stack)
        return deployed_storage(stack, members, nodes)

    return storage_of


async def ship_files(session: Session, stack: Stack, *, preview: bool) -> None:
    """Pin the stack's mounts to images of their files. A preview builds none. Raises CommandFailed, ClientError."""
    await _check(session, stack)
    services = await services_of(session, stack.name)
    running = {image.partition("@")[0]: image for one in services for image in images_of(one.spec.task)}
    images = {}
    for one in stack.shipments:
        # Reuse the running image. A rebuild from the same files could get a different id and so replace the tasks.
        if one.image in running and (preview or await _is_held(session, running[one.image])):
            images[one.image] = running[one.image]
        elif not preview:
            echo(f"Shipping {one.shown}")
            images[one.image] = await ship(session, stack.name, one)
    use_shipped(stack, images)


async def _check(session: Session, stack: Stack) -> None:
    nodes = (await session.control.ListNodes(ListNodesRequest())).nodes if stack.local_data else ()
    for volume in sorted(stack.local_data.keys() - {one.name for node in nodes for one in node.description.volumes}):
        raise CommandFailed(
            f"{stack.local_data[volume]} holds data, and would become the empty volume {volume}: "
            f"{how_to_fill(volume)}; if these are files of the project, add :ro or commit them"
        )


async def _is_held(session: Session, image: str) -> bool:
    with suppress(grpc.aio.AioRpcError):
        await session.control.ResolveImage(ResolveImageRequest(reference=image), timeout=_TIMEOUT)
        return True
    return False
