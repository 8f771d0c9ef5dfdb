"""Runs git's own client against a repository that a user named, with nothing of this machine's settings or keys."""

import base64
import os
import shlex
from pathlib import Path

from flota.base import programs

_PASSED_ON = ("PATH", "http_proxy", "https_proxy", "HTTPS_PROXY", "no_proxy", "NO_PROXY")
_SETTINGS = {
    # A pack stays one file, which a limit on the size of files bounds.
    "fetch.unpackLimit": "1",
    "transfer.fsckObjects": "true",
    "fetch.fsck.zeroPaddedFilemode": "ignore",
    "gc.auto": "0",
    "maintenance.auto": "false",
}


class GitError(Exception):
    """The message is one line for the user."""


def is_ssh(url: str) -> bool:
    """Also git's short form, HOST:PATH."""
    return url.startswith("ssh://") or "://" not in url


def passed_on() -> dict[str, str]:
    """All that a child gets of this process's environment."""
    return {name: os.environ[name] for name in _PASSED_ON if name in os.environ}


class Remote:
    """One repository. `folder` is private and in memory: it gets the key of SSH.

    `nested` means that this process leads a process group that its parent kills; git then stays in that group.
    """

    def __init__(self, url: str, credentials: bytes, known_hosts: str, folder: Path, nested: bool = False) -> None:
        self.url, self._hosts_file, self._nested = url, folder / "known_hosts", nested
        settings = dict(_SETTINGS)
        self._environment = passed_on() | {
            "HOME": str(folder),
            "GIT_CONFIG_NOSYSTEM": "1",
            "GIT_TERMINAL_PROMPT": "0",
            "GIT_ALLOW_PROTOCOL": "https:http:ssh:git",
            "GIT_CEILING_DIRECTORIES": str(folder.parent),
        }
        self._folder = folder
        if is_ssh(url):
            self._environment["GIT_SSH_COMMAND"] = self._ssh(credentials, known_hosts)
        elif login := credentials.strip():
            basic = base64.b64encode(login if b":" in login else b"oauth2:" + login).decode()
            # git would send the header on to wherever a redirect leads.
            settings |= {"http.extraHeader": f"Authorization: Basic {basic}", "http.followRedirects": "false"}
        self._environment["GIT_CONFIG_COUNT"] = str(len(settings))
        for number, (key, value) in enumerate(settings.items()):
            self._environment |= {f"GIT_CONFIG_KEY_{number}": key, f"GIT_CONFIG_VALUE_{number}": value}

    def _ssh(self, key: bytes, known_hosts: str) -> str:
        (key_file := self._folder / "key").touch(0o600)
        # ssh takes no key without its last line break.
        key_file.write_bytes(key.strip().replace(b"\r\n", b"\n") + b"\n")
        self._hosts_file.write_text(known_hosts)
        options = (
            *("BatchMode=yes", "IdentitiesOnly=yes", "IdentityAgent=none", "UpdateHostKeys=no"),
            f"StrictHostKeyChecking={'yes' if known_hosts else 'accept-new'}",
            *(f"UserKnownHostsFile={self._hosts_file}", "GlobalKnownHostsFile=/dev/null"),
        )
        return shlex.join(["ssh", "-F", "/dev/null", "-i", str(key_file), *(f"-o{option}" for option in options)])

    @property
    def known_hosts(self) -> str:
        """With the key that a server has shown at the first contact."""
        return self._hosts_file.read_text() if is_ssh(self.url) else ""

    async def head(self, branch: str, limit: float) -> str:
        """The commit that the branch names now. Raises GitError."""
        reference = f"refs/heads/{branch}"
        for line in (await self.git("ls-remote", "--heads", "--", self.url, reference, limit=limit)).splitlines():
            commit, _, name = line.decode(errors="replace").partition("\t")
            if name == reference:
                return commit
        raise GitError(f"it has no branch {branch}")

    async def git(self, *arguments: str, limit: float) -> bytes:
        """The output of a command that takes at most `limit` seconds. Raises GitError."""
        try:
            status, output, errors = await programs.run(
                ["git", *arguments], timeout=limit, env=self._environment, cwd=self._folder, own_group=not self._nested
            )
        except FileNotFoundError:
            raise GitError("git is not installed on the leader: apt-get install git") from None
        except programs.TooMuchOutput as error:
            raise GitError(str(error)) from None
        except TimeoutError:
            raise GitError(f"git did not finish within {limit:g} s") from None
        if status and b"Host key verification failed" in errors:
            raise GitError("the SSH server's key is not the known one; if it was replaced: stack follow --known-hosts")
        if status:
            lines = [line.strip() for line in errors.decode(errors="replace").splitlines() if line.strip()]
            said = [line for line in lines if not line.startswith(("@", "Warning: Permanently", "hint:"))][:2]
            # The server writes some of it.
            text = "".join(filter(str.isprintable, " ".join(line.removeprefix("fatal: ") for line in said)))
            raise GitError(text[:400] or f"git ended with {status}")
        return output
