"""Turns a target's URL and credentials into restic's options and environment.

Passwords and keys never appear on a command line or on disk: restic and ssh read them from this process's memory files.
"""

import os
import re
from collections.abc import Iterator
from contextlib import ExitStack, contextmanager
from dataclasses import dataclass
from functools import partial
from pathlib import Path
from typing import Literal

from flota.base import linux_calls
from flota.integrations.restic.outcome import MAX_REASON, Outcome, Report, outcome_of
from flota.specs.access.passwords import without_login
from flota.specs.syntax.text_files import NotText, key_values
from flota.v1.backups_pb2 import BackupRepository

_URL_FORMS = "/DIRECTORY, sftp://USER@HOST[:PORT]/DIRECTORY or s3:https://HOST[:PORT]/BUCKET[/PREFIX] is needed"
_MAX_URL = 1024
_HOST = r"(?P<host>[A-Za-z0-9][A-Za-z0-9._-]*|\[[0-9A-Fa-f:.]+\])(?::(?P<port>[0-9]{1,5}))?"
_SFTP = re.compile(rf"sftp://(?P<user>[A-Za-z0-9_][A-Za-z0-9._-]*)@{_HOST}(?P<path>/.*)")
_S3 = re.compile(rf"s3:https?://{_HOST}(?P<path>/[A-Za-z0-9][^?#%]*)")
_HOST_KEY = re.compile(r"(?:^|\s)((?:ssh|ecdsa|sk)-[a-z0-9@.-]+) (AAAA[A-Za-z0-9+/]+=*)(?:\s|$)")
_S3_NEEDED = ("AWS_ACCESS_KEY_ID", "AWS_SECRET_ACCESS_KEY")
_S3_KEYS = (*_S3_NEEDED, "AWS_SESSION_TOKEN", "AWS_DEFAULT_REGION")
_INHERITED = ("PATH", "TMPDIR", "HTTP_PROXY", "HTTPS_PROXY", "NO_PROXY", "SSL_CERT_FILE", "SSL_CERT_DIR")
_SSH_OPTIONS = (
    "BatchMode=yes", "IdentitiesOnly=yes", "StrictHostKeyChecking=yes", "HostKeyAlias=target", "UpdateHostKeys=no",
    "GlobalKnownHostsFile=/dev/null", "ConnectTimeout=20", "ServerAliveInterval=30", "ServerAliveCountMax=4",
    "LogLevel=ERROR",
)  # fmt: skip


class ResticError(Exception):
    """A failed backup operation. The message is one line for the user. `report` has restic's details."""

    def __init__(self, why: str, outcome: Outcome = Outcome.FAILED, report: Report | None = None) -> None:
        super().__init__(why)
        self.outcome, self.report = outcome, report or Report()


@dataclass(frozen=True)
class Address:
    """The parts of a target's URL."""

    kind: Literal["directory", "sftp", "s3"]
    path: str
    user: str = ""
    host: str = ""
    port: int = 0


def parse_url(url: str) -> Address:
    """Parse a backup target's URL. Raises ResticError."""
    if len(url) <= _MAX_URL and url.isprintable() and ".." not in url.split("/"):
        if url.startswith("/"):
            return Address("directory", url.rstrip("/"))
        if (found := _SFTP.fullmatch(url)) and 0 < (port := int(found["port"] or 22)) < 1 << 16:
            return Address("sftp", found["path"].rstrip("/"), found["user"], found["host"].strip("[]"), port)
        if found := _S3.fullmatch(url):
            return Address("s3", found["path"].rstrip("/"), host=found["host"])
    shown = without_login(url)
    note = "" if shown == url else ", without a password or key"
    raise ResticError(f"invalid URL {shown[:_MAX_URL]!r}: {_URL_FORMS}{note}")


def check_access(repository: BackupRepository) -> None:
    """Check that the password, credentials and server keys fit the URL, without any request. Raises ResticError."""
    kind = parse_url(repository.url).kind
    if not repository.password.strip():
        raise ResticError("the password is empty")
    if kind == "directory" and (repository.credentials or repository.server_keys):
        raise ResticError("a directory takes neither credentials nor keys of a server")
    if kind == "sftp":
        if b"PRIVATE KEY-----" not in repository.credentials:
            raise ResticError("SFTP needs credentials: a private key of SSH, without a passphrase")
        _known_hosts(repository.server_keys)
    if kind == "s3":
        s3_environment(repository.credentials)
        if repository.server_keys and "-----BEGIN CERTIFICATE-----" not in repository.server_keys:
            raise ResticError("the server keys of S3 must be certificates of its authority, as PEM")


def _known_hosts(text: str) -> str:
    keys = [found for line in text.splitlines() if not line.startswith("#") and (found := _HOST_KEY.search(line))]
    if not keys:
        raise ResticError("SFTP needs the server's public keys, as ssh-keyscan prints them")
    return "".join(f"target {key[1]} {key[2]}\n" for key in keys)


def s3_environment(credentials: bytes) -> dict[str, str]:
    """Parse S3 credentials. Both keys are required: without them restic would query the machine's metadata service."""
    try:
        lines = list(key_values(credentials))
    except NotText as error:
        raise ResticError(f"the credentials cannot be read: {error}") from None
    found = {}
    for number, key, value in lines:
        if key.upper() in _S3_KEYS and (value or "").isprintable():
            found[key.upper()] = value or ""
        elif not key.startswith("["):
            raise ResticError(f"line {number} of the credentials sets none of {', '.join(_S3_KEYS)}")
    if not all(map(found.get, _S3_NEEDED)):
        raise ResticError(f"S3 needs credentials with the lines {_S3_NEEDED[0]}=… and {_S3_NEEDED[1]}=…")
    return found


def memory_file(stack: ExitStack, content: bytes) -> str:
    descriptor = linux_calls.memfd_create("restic")
    stack.callback(os.close, descriptor)
    os.fchmod(descriptor, 0o600)
    os.write(descriptor, content)
    # Use a /proc path, because ssh closes inherited descriptors.
    return f"/proc/{os.readlink('/proc/self')}/fd/{descriptor}"


def ssh_options(repository: BackupRepository, stack: ExitStack) -> list[str]:
    """The options of ssh and sftp for an SFTP target, valid until `stack` is closed."""
    key = memory_file(stack, repository.credentials.replace(b"\r\n", b"\n").strip() + b"\n")
    known = f"UserKnownHostsFile={memory_file(stack, _known_hosts(repository.server_keys).encode())}"
    return ["-F", "none", "-i", key, *(word for option in (known, *_SSH_OPTIONS) for word in ("-o", option))]


@contextmanager
def _ssh_log() -> Iterator[str]:
    """Yield a log file for ssh, which explains a failed connection. restic may exit before it relays ssh's messages."""
    with ExitStack() as stack:
        path = memory_file(stack, b"")
        try:
            yield path
        except ResticError as error:
            lines = Path(path).read_text(errors="replace").strip().splitlines()
            if lines and error.outcome is Outcome.UNREACHABLE:
                why = lines[-1].strip()[:MAX_REASON]
                outcome = Outcome.REFUSED if outcome_of(why) is Outcome.REFUSED else error.outcome
                raise ResticError(f"ssh: {why}", outcome) from None
            raise


def repository_path(repository: BackupRepository) -> str:
    """The repository's directory, relative to the target's URL."""
    return "images" if repository.images else f"volumes/{repository.volume}" if repository.volume else "swarm"


@contextmanager
def restic_settings(repository: BackupRepository) -> Iterator[tuple[list[str], dict[str, str]]]:
    """restic's options and environment, valid within the block. Raises ResticError, OSError."""
    check_access(repository)
    address = parse_url(repository.url)
    below = repository_path(repository)
    environment = {name: value for name, value in os.environ.items() if name.upper() in _INHERITED}
    with ExitStack() as stack:
        file = partial(memory_file, stack)
        options = ["--password-file", file(repository.password)]
        if address.kind == "directory":
            options += ["--repo", f"local:{address.path}/{below}"]
        elif address.kind == "sftp":
            ssh = " ".join(["ssh", "-E", stack.enter_context(_ssh_log()), *ssh_options(repository, stack)])
            command = f"{ssh} -p {address.port} -l {address.user} {address.host} -s sftp"
            options += ["--repo", f"sftp:target:{address.path}/{below}", "--option", f"sftp.command={command}"]
        else:
            options += ["--repo", f"{repository.url.rstrip('/')}/{below}"]
            options += ["--cacert", file(repository.server_keys.encode())] if repository.server_keys else []
            environment |= s3_environment(repository.credentials)
        yield options, environment
