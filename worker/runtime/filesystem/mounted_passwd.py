"""Takes HOME from a mounted /etc/passwd, as Docker does. The user and its groups still come from the image.

crun could look it up too, but leaves HOME unset for a user that the file does not list.
"""

from collections.abc import Iterable
from contextlib import suppress
from dataclasses import replace
from functools import partial
from pathlib import Path

from flota.worker.runtime.configuration.bundle import HostMount
from flota.worker.runtime.container import BadContainer
from flota.worker.runtime.filesystem import network_shares, rootfs_paths
from flota.worker.runtime.security import users
from flota.worker.runtime.security.users import Account

PATH = "/etc/passwd"


async def with_home(account: Account, mounts: Iterable[HostMount]) -> Account:
    """Return the account with the home directory that a mounted /etc/passwd gives it, if any."""
    bound = {mount.target: mount for mount in mounts if mount.kind == "bind"}
    if mount := bound.get(PATH) or bound.get("/etc"):
        with suppress(OSError, BadContainer, users.UnknownAccount):
            passwd = await network_shares.call(Path(mount.source), partial(_read, mount))
            if (home := users.resolve(str(account.uid), (), passwd, "").home) != "/":
                return replace(account, home=home)
    return account


def _read(mount: HostMount) -> str:
    source = Path(mount.source).resolve()
    file = source if mount.target == PATH else source / "passwd"
    return rootfs_paths.read_text(file.parent, file.name)
