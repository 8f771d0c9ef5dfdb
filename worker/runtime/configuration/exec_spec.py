"""Builds the process specification of an exec: the container's own, with the requested changes.

The account is looked up in the container's root, which the container may be changing concurrently. The lookup therefore
follows no symlink out of the root, and reads only regular files of limited size.
"""

from collections.abc import Sequence
from dataclasses import dataclass
from pathlib import Path
from typing import Any

from flota.worker.runtime.configuration import bundle
from flota.worker.runtime.container import BadContainer, ContainerError
from flota.worker.runtime.execution.exec import Size
from flota.worker.runtime.filesystem import rootfs_paths
from flota.worker.runtime.security import users

_NAME_SYNTAX = "KEY=VALUE is needed, with a key, or KEY"


@dataclass(frozen=True)
class Execution:
    """The options of an exec. Empty fields default to the values of the container's main process."""

    command: Sequence[str]
    env: Sequence[str] = ()
    user: str = ""
    directory: str = ""
    terminal: bool = False
    stdin: bool = False
    quiet: bool = False
    privileged: bool = False
    size: Size | None = None


def process_of(config: dict[str, Any], wanted: Execution, root: Path, available: frozenset[str]) -> dict[str, Any]:
    """Return the `process` section for the runtime, from the container's config.json.

    `available` are the capabilities that this machine can grant. Raises BadContainer, ContainerError.
    """
    base, annotations = config["process"], config.get("annotations", {})
    if not wanted.command or not wanted.command[0]:
        raise BadContainer("no command: say what to run in the container")
    if wanted.directory and not wanted.directory.startswith("/"):
        raise BadContainer(f"invalid workdir {wanted.directory!r}: an absolute path is needed")
    result: dict[str, Any] = dict(base) | {"args": list(wanted.command), "terminal": wanted.terminal}
    result.pop("consoleSize", None)
    if wanted.directory:
        result["cwd"] = wanted.directory
    values = {name: value for name, _, value in (entry.partition("=") for entry in base["env"])}
    if wanted.terminal:
        values.setdefault("TERM", "xterm")
    bounding = sorted(available) if wanted.privileged else base["capabilities"]["bounding"]
    groups = [group for group in annotations.get(bundle.GROUPS, "").split(":") if group]
    account = _account(wanted, base, groups, root)
    if account.uid != base["user"]["uid"]:
        values["HOME"] = annotations.get(bundle.HOME) or account.home
    held = bounding if account.uid == 0 or wanted.privileged else []
    result["user"] = base["user"] | {"uid": account.uid, "gid": account.gid, "additionalGids": list(account.groups)}
    if wanted.terminal and account.uid not in (0, base["user"]["uid"]):
        # crun gives the terminal to the container's own user. Without its group, opening /dev/stderr would fail.
        result["user"]["additionalGids"].append(bundle.TERMINAL_GROUP)
    if wanted.user or wanted.privileged:
        result["capabilities"] = {"bounding": bounding, "effective": held, "permitted": held}
    for entry in wanted.env:
        name, equals, value = entry.partition("=")
        if not name or "\0" in entry:
            raise BadContainer(f"invalid env {entry!r}: {_NAME_SYNTAX}")
        if equals:
            values[name] = value
        else:
            # As in a service's spec, a bare name unsets the variable.
            values.pop(name, None)
    result["env"] = [f"{name}={value}" for name, value in values.items()]
    if wanted.terminal and wanted.size is not None:
        result["consoleSize"] = {"height": wanted.size.rows, "width": wanted.size.columns}
    return result


def _account(wanted: Execution, base: dict[str, Any], groups: Sequence[str], root: Path) -> users.Account:
    user = base["user"]
    if not wanted.user:
        return users.Account(user["uid"], user["gid"], tuple(user.get("additionalGids", ())), "")
    try:
        return users.resolve(
            wanted.user, groups, rootfs_paths.read_text(root, "/etc/passwd"), rootfs_paths.read_text(root, "/etc/group")
        )
    except users.UnknownAccount as error:
        raise BadContainer(f"{error}: give a user of the image, or a number") from None
    except OSError as error:
        raise ContainerError(f"the container's users could not be read: {error}") from None
