"""Decides which engine a mount of Docker's socket leads to: the one that has that path, or else flota. Blocks."""

import copy
from pathlib import Path

from flota.base.files import path_checks
from flota.specs.volumes.missing_source import DOCKER_SOCKETS
from flota.v1.types_pb2 import Mount


def is_vacant(source: str) -> bool:
    """Whether the source is the path of Docker's socket, and this node has no socket there."""
    return source in DOCKER_SOCKETS and not path_checks.is_socket(Path(source))


def is_other_engine(source: str) -> bool:
    """Whether the source is Docker's socket, rather than the link that `daemon --docker-socket` creates."""
    path = Path(source)
    return (
        source in DOCKER_SOCKETS
        and path_checks.is_socket(path)
        and not path_checks.exists(path.resolve().with_name("flota.sock"))
    )


def redirected(mount: Mount, own_socket: Path) -> Mount:
    """Return the bind mount, with flota's socket in place of a missing one of Docker."""
    if not is_vacant(mount.source):
        return mount
    changed = copy.deepcopy(mount)
    changed.source = str(own_socket)
    changed.bind_create_source = False
    return changed
