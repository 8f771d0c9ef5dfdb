"""Contexts: the user's named connections to swarms, and which one is current.

Each is a directory in ~/.config/flota/contexts with context.json and, for a user's certificate, ca.pem, cert.pem and
key.pem. Files are replaced atomically, so concurrent commands never read a partial file.
"""

import json
import os
import re
from collections.abc import Mapping
from contextlib import suppress
from pathlib import Path
from typing import NamedTuple
lazy import shutil

from flota.client.connection import target_selection
from flota.client.connection.addresses import address_of
from flota.client.errors import ClientError, Conflict, InvalidInput, Missing
from flota.specs.messages.command_lines import shell_words
lazy from flota.base.files import path_checks
lazy from flota.client.text.formatting import suggestion

DEFAULT = target_selection.DEFAULT_CONTEXT
current = target_selection.current_context
_NAME = r"[a-zA-Z0-9][a-zA-Z0-9_.+-]{0,62}"
_FILE = "context.json"


class Context(NamedTuple):
    """A saved connection to one swarm.

    `hosts` are its managers: all ssh://[USER@]HOST[:PORT], or all tcp://HOST:PORT. `learned` are the managers that the
    swarm has reported; they are tried after `hosts`. `swarm` is the ID that machines reached over SSH must have (over
    TLS the root certificate identifies the swarm). `sso` is the single sign-on URL for renewing the certificate.
    """

    name: str
    hosts: tuple[str, ...]
    learned: tuple[str, ...] = ()
    swarm: str = ""
    sso: str = ""

    @property
    def address(self) -> str:
        """All managers, as a value for -H."""
        return address_of(",".join(dict.fromkeys((*self.hosts, *self.learned))))

    @property
    def directory(self) -> Path:
        return _directory(self.name)


def home() -> Path:
    return Path(target_selection.home())


def check_name(name: str) -> None:
    """Raise InvalidInput unless `name` is a valid context name."""
    if not re.fullmatch(_NAME, name):
        raise InvalidInput(f"invalid context name {name!r}: letters, digits, _ . + and -, up to 63, are allowed")


def check_free(name: str) -> None:
    """Raise Conflict if the name is taken, or InvalidInput if it is invalid."""
    if name == DEFAULT or path_checks.exists(_directory(name) / _FILE):
        raise Conflict(
            f"context {name} exists: choose another name, or remove it (flota context rm {shell_words(name)})"
        )


def _directory(name: str) -> Path:
    check_name(name)
    return home() / "contexts" / name


def names() -> list[str]:
    """Return the names of the stored contexts, sorted."""
    return sorted(path.parent.name for path in path_checks.matching(home() / "contexts", f"*/{_FILE}"))


def load(name: str) -> Context:
    """Read a context. Raises Missing, or ClientError for a corrupt file."""
    path = _directory(name) / _FILE
    try:
        stored = json.loads(path.read_bytes())
        hosts, learned = stored["hosts"], stored.get("learned", [])
        if not hosts or not all(isinstance(one, list) for one in (hosts, learned)):
            raise ValueError("a list of hosts is needed")
        address_of(",".join(hosts + learned))
    except FileNotFoundError:
        raise _missing(name) from None
    except (ValueError, KeyError, TypeError, RecursionError, InvalidInput) as error:
        raise ClientError(
            f"{path} is damaged ({error}): flota context rm --force {shell_words(name)}, and add it again"
        ) from None
    return Context(name, tuple(hosts), tuple(learned), str(stored.get("swarm", "")), str(stored.get("sso", "")))


def _missing(name: str) -> Missing:
    return Missing(f"no such context: {name}{suggestion(name, [DEFAULT, *names()]) or ' (flota context ls)'}")


def save(context: Context, files: Mapping[str, bytes] | None = None) -> None:
    """Create or replace a context; `files` go into its directory. Raises InvalidInput."""
    if context.name == DEFAULT:
        raise InvalidInput(f"the context {DEFAULT} is this machine's daemon: choose another name")
    address_of(",".join((*context.hosts, *context.learned)))
    for name, data in (files or {}).items():
        replace_file(context.directory / name, data)
    stored = {"hosts": context.hosts, "learned": context.learned, "swarm": context.swarm}
    text = json.dumps(stored | ({"sso": context.sso} if context.sso else {}), indent=2)
    replace_file(context.directory / _FILE, f"{text}\n".encode())


def pin(context: Context, swarm: str) -> None:
    """Pin an unpinned context to a swarm. Does nothing if the context's file cannot be written."""
    with suppress(ClientError, OSError):
        if swarm and not context.swarm and load(context.name) == context:
            save(context._replace(swarm=swarm))


def remove(name: str) -> None:
    """Remove a context with its key. Raises Missing."""
    if name == DEFAULT:
        raise InvalidInput(f"the context {DEFAULT} is this machine's daemon, and cannot be removed")
    if not path_checks.is_dir(_directory(name)):
        raise _missing(name)
    if current() == name:
        use(DEFAULT)
    shutil.rmtree(_directory(name))


def use(name: str) -> None:
    """Send later commands to this context. Raises Missing."""
    if name != DEFAULT:
        load(name)
    replace_file(Path(target_selection.current_file()), f"{name}\n".encode())


def replace_file(path: Path, data: bytes) -> None:
    """Write a file atomically. A new file gets mode 0600; an existing one keeps its owner and mode."""
    path.parent.mkdir(parents=True, exist_ok=True, mode=0o700)
    new = path.with_name(f".{path.name}.{os.urandom(6).hex()}")
    try:
        with open(os.open(new, os.O_WRONLY | os.O_CREAT | os.O_EXCL, 0o600), "wb") as file:
            # Keep the owner: root may be renewing a user's files under sudo.
            with suppress(FileNotFoundError, PermissionError):
                former = path.stat()
                os.fchown(file.fileno(), former.st_uid, former.st_gid)
                os.fchmod(file.fileno(), former.st_mode & 0o777)
            file.write(data)
            file.flush()
            os.fsync(file.fileno())
        new.replace(path)
    finally:
        new.unlink(missing_ok=True)
