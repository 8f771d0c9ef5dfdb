"""Fills an empty volume with the files of an image, by running the program in copy_up.py."""

import secrets
import sys
from functools import partial
from pathlib import Path

from flota.base.background import in_thread
from flota.base.files.durable_files import write_durably
from flota.base.files.path_checks import exists, is_dir
from flota.base.processes import memory_budgets
from flota.worker.runtime.container import ContainerError
from flota.worker.runtime.execution import processes
from flota.worker.runtime.filesystem import network_shares
from flota.worker.runtime.security.user_namespace import UserNamespace
from flota.worker.volumes import storage_markers
from flota.worker.volumes.copy_up import has_data

_COPY_UP = "flota.worker.volumes.copy_up"
_MARKER = "filling"
_COPY_LIMIT = 3600.0


async def copy_up(content: Path, data: Path, users: UserNamespace | None = None, *, merges: bool = False) -> None:
    """Copy an image's directory, with all attributes, into an empty one. Raises ContainerError, OSError.

    `users` is the container's user namespace. An interrupted copy is completed, unless other files have appeared.
    With `merges`, the directory may have entries, which stay.
    """
    marker = data.parent / _MARKER
    token = await network_shares.call(data, partial(_begin_filling, content, data, marker, merges))
    if not token:
        return
    command = [sys.executable, "-P", "-m", _COPY_UP, *["--merge"] * merges, str(content), token, str(data)]
    if users is not None and (seen := users.inside(data)) != data:
        command[-1:] = [str(seen), str(users.path)]
    try:
        done = await processes.run(command, limit=_COPY_LIMIT, budget=memory_budgets.PROGRAMS)
    except TimeoutError:
        raise ContainerError(f"copying the image's content into {data} took more than {_COPY_LIMIT:g} s") from None
    if done.code != 0:
        raise ContainerError(f"the image's content could not be copied into {data}: {done.output}")
    await in_thread(marker.unlink)


def is_being_filled(data: Path) -> bool:
    """Whether a copy into the directory has begun and not ended. Blocks."""
    return exists(data.parent / _MARKER)


def note_seed(content: Path, data: Path) -> None:
    """Record that the image is about to fill the volume, so that its files are not mistaken for a writer's data."""
    if is_dir(content) and has_data(content) and not has_data(data):
        storage_markers.note_seeded(data.parent)


def _begin_filling(content: Path, data: Path, marker: Path, merges: bool) -> str:
    """Return the token of the copy to start or resume; empty if there is nothing to do."""
    if not is_dir(content):
        return ""
    # Earlier releases wrote an empty marker. Their partial copy looks like a user's files, so it is kept.
    if exists(marker) and (token := marker.read_text()):
        return token
    if not merges and has_data(data):
        return ""
    token = secrets.token_hex(8)
    write_durably(marker, token.encode())
    return token
