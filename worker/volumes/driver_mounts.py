"""Mounts volumes by their driver options, through mount(8).

Options may contain passwords, and every user of a machine can read command lines. mount therefore gets its options from
an in-memory fstab, and mount.cifs gets an in-memory credentials file.
"""

import asyncio
import os
import re
import shutil
import socket
from collections.abc import Iterator, Mapping
from contextlib import ExitStack, contextmanager
from pathlib import Path

from flota.base import linux_calls
from flota.base.files.descriptors import Closing
from flota.specs.access.passwords import hidden, hidden_in_text
from flota.specs.rules.mounts import DRIVER_OPTIONS
from flota.worker.runtime.container import ContainerError
from flota.worker.runtime.execution import processes

_LIMIT = 30.0
_WINDOWS = ("cifs", "smb3")
_HELPERS = "/sbin:/usr/sbin:/usr/local/sbin"
_CREDENTIALS = {
    "user": "username",
    "username": "username",
    "pass": "password",
    "password": "password",
    "password2": "password2",
    "dom": "domain",
    "domain": "domain",
    "workgroup": "domain",
}
# The kernel reads two commas in a password as one. mount.cifs does not.
_OPTION = re.compile(r",(pass(?:word2?)?=(?:[^,]|,,)*|[^,]*)")


async def mount(name: str, wanted: Mapping[str, str], data: Path) -> None:
    """Mount the storage of volume `name` at `data`. Raises ContainerError."""
    kind, device, options = (wanted.get(key, "") for key in DRIVER_OPTIONS)
    if kind.startswith("nfs"):
        options = await _with_address(name, options)
    with ExitStack() as stack:
        held = []
        if kind in _WINDOWS and shutil.which(f"mount.{kind}", path=_HELPERS):
            options, credentials = split_credentials(options)
            held.append(stack.enter_context(_in_memory(credentials)))
            options = ",".join(filter(None, [options, f"credentials=/proc/self/fd/{held[0]}"]))
        held.append(stack.enter_context(_in_memory(table(device, data, kind, options))))
        command = ["mount", "--fstab", f"/proc/self/fd/{held[-1]}", str(data)]
        try:
            done = await processes.run(command, limit=_LIMIT, pass_fds=held)
        except TimeoutError:
            raise ContainerError(
                f"mounting {hidden('device', device)} for volume {name} took more than {_LIMIT:g} s"
            ) from None
    if done.code != 0:
        why = done.output.partition("\n")[0]
        if "unknown filesystem type" in why:
            why = f"the kernel of this node knows no file system {kind!r}"
        raise ContainerError(hidden_in_text(f"{device} could not be mounted for volume {name}: {why}", [dict(wanted)]))


def table(device: str, data: Path, kind: str, options: str) -> str:
    """Return one line in fstab(5) format."""
    if kind == "bind" and "bind" not in options:
        options = f"bind,{options}" if options else "bind"
    kind = "none" if kind == "bind" else kind or "auto"
    return " ".join([*map(_escaped, (device, str(data), kind, options or "defaults")), "0", "0"]) + "\n"


def split_credentials(options: str) -> tuple[str, str]:
    """Split cifs options into the other options and the text of a credentials file (mount.cifs(8))."""
    rest, credentials = [], []
    for option in options.split(","):
        key, equals, value = option.partition("=")
        if equals and key in _CREDENTIALS:
            credentials.append(f"{_CREDENTIALS[key]}={value}\n")
        else:
            rest.append(option)
    return ",".join(rest), "".join(credentials)


def without_credentials(options: str) -> str:
    """Return mount options that others may read: without all that mount.cifs or the kernel takes for a credential."""
    return ",".join(option for option in _OPTION.findall(f",{options}") if not split_credentials(option)[1])


def _escaped(field: str) -> str:
    return "".join(f"\\{ord(one):03o}" if one in " \t\n\\#" else one for one in field)


@contextmanager
def _in_memory(text: str) -> Iterator[int]:
    with Closing(linux_calls.memfd_create("volume")) as descriptor:
        os.write(descriptor, text.encode())
        yield descriptor


async def _with_address(name: str, options: str) -> str:
    """Resolve the host in addr=, because the kernel's NFS client needs an IP address."""
    words = options.split(",")
    for index, word in enumerate(words):
        key, _, host = word.partition("=")
        if key == "addr" and host:
            try:
                found = await asyncio.get_running_loop().getaddrinfo(host, None, type=socket.SOCK_STREAM)
            except OSError as error:
                raise ContainerError(f"the server {host!r} of volume {name} is not found: {error}") from None
            words[index] = f"addr={found[0][4][0]}"
    return ",".join(words)
