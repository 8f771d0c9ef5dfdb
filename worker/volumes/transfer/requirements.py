"""Checks that this node has the paths and devices that a task needs."""

import asyncio
from collections.abc import Callable
from functools import partial
from pathlib import Path

from flota.base.files.file_systems import is_on_network
from flota.base.files.path_checks import exists, is_char_device, is_socket
from flota.specs.volumes.missing_source import DOCKER_SOCKETS
from flota.v1.types_pb2 import Mount
from flota.v1.volume_transfers_pb2 import CheckTaskRequest, CheckTaskResponse
from flota.worker.runtime.configuration import devices, mount_config
from flota.worker.runtime.container import BadContainer
from flota.worker.runtime.filesystem import network_shares
from flota.worker.runtime.filesystem.engine_socket import is_other_engine

# Timeout in seconds for checking a path, which may be on a network share.
_PATH_TIMEOUT = 10.0


async def check(request: CheckTaskRequest) -> list[str]:
    """Run the checks of a container's creation that change nothing on the node. Raises BadContainer, OSError.

    Returns the bind sources that hold no data of this node.
    """
    probe: Callable[[], object]
    shared = []
    for mount in request.mounts:
        if mount.source in DOCKER_SOCKETS:
            continue
        if mount.type == Mount.TYPE_BIND and not mount.bind_create_source:
            path, probe = mount.source, partial(mount_config.bind, mount)
        elif (path := mount.volume_driver.options.get("device", "")) and _is_local_path(mount):
            probe = partial(_require_device, mount.source, path)
        else:
            continue
        try:
            async with asyncio.timeout(_PATH_TIMEOUT):
                await network_shares.call(Path(path), probe)
                if await network_shares.call(Path(path), partial(_is_shared, Path(path))):
                    shared.append(path)
        except TimeoutError:
            raise BadContainer(f"path {path} does not answer within {_PATH_TIMEOUT:g} s") from None
    if request.devices:
        await asyncio.to_thread(devices.find, request.devices)
    return shared


def _is_shared(path: Path) -> bool:
    return is_socket(path) or is_char_device(path) or is_on_network(path)


def describe(request: CheckTaskRequest) -> CheckTaskResponse:
    """Return what a plan needs to know about the task's mounts. Blocks. Raises OSError."""
    return CheckTaskResponse(has_other_engine=any(is_other_engine(mount.source) for mount in request.mounts))


def _is_local_path(mount: Mount) -> bool:
    """Whether the volume's `device` is a path on the node; a Windows share begins with two slashes."""
    device = mount.volume_driver.options["device"]
    return device.startswith("/") and not device.startswith("//")


def _require_device(volume: str, path: str) -> None:
    if not exists(Path(path)):
        raise BadContainer(f"the device of volume {volume}, {path}, is not on this node")
