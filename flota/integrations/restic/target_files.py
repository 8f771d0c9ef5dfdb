"""Lists, creates and removes entries at a target, for what restic has no command. Paths are relative to its URL."""

import asyncio
import http.client
import os
from collections.abc import Iterator, Mapping
from contextlib import contextmanager, suppress
from pathlib import PurePosixPath
from urllib.parse import quote, urlsplit
from xml.etree import ElementTree

from flota.integrations.restic import program
from flota.integrations.restic.access import ResticError, parse_url, s3_environment
from flota.integrations.restic.listing import s3_request, sftp, sftp_cd, tls_context
from flota.integrations.restic.outcome import Outcome, outcome_of
from flota.v1.backups_pb2 import BackupRepository

_TIMEOUT = 60.0


class TargetFiles:
    """All methods raise ResticError. A marker is an empty object in a bucket, and elsewhere a directory."""

    def __init__(self, access: BackupRepository) -> None:
        self._access, self._address = access, parse_url(access.url)

    async def names(self, prefix: str) -> list[str]:
        """Return the last components of the paths that begin with `prefix`; at most 1,000 of a bucket."""
        whole = f"{self._address.path}/{prefix}"
        directory, _, start = whole.rpartition("/")
        found: list[str] = []
        with self._explained("list"):
            if self._address.kind == "directory":
                async with asyncio.timeout(_TIMEOUT):
                    found = await asyncio.to_thread(os.listdir, directory or "/")
            elif self._address.kind == "sftp":
                found = await sftp(self._access, sftp_cd(directory or "/"), "ls -1a")
            else:
                _, bucket, below = whole.split("/", 2)
                page = await self._s3("GET", f"/{bucket}/", {"list-type": "2", "delimiter": "/", "prefix": below})
                keys = ElementTree.fromstring(page).iterfind("{*}Contents/{*}Key")
                found = [(key.text or "").rpartition("/")[2] for key in keys]
        return sorted(name for name in found if name.startswith(start) and name.strip("."))

    async def mark(self, name: str) -> None:
        """Create a marker in the target's own directory."""
        path = f"{self._address.path}/{name}"
        with self._explained("write to"):
            if self._address.kind == "directory":
                # A share that does not answer would block a thread for good.
                await program.run(["mkdir", path], {}, timeout=_TIMEOUT)
            elif self._address.kind == "sftp":
                # restic, too, creates missing directories. "-" ignores a failure.
                parents = (sftp_cd(str(one)).replace("cd", "-mkdir", 1) for one in PurePosixPath(path).parents[::-1])
                await sftp(self._access, *parents, sftp_cd(self._address.path or "/"), f"mkdir {name}")
            else:
                await self._s3("PUT", path, {})

    async def unmark(self, name: str) -> None:
        """Remove a marker, unless the target refuses or fails."""
        with suppress(ResticError):
            await self.remove(name, "rmdir")

    async def remove(self, path: str, command: str = "rm") -> None:
        """Remove a file whose name needs no quotes."""
        whole = PurePosixPath(f"{self._address.path}/{path}")
        with self._explained("delete at"):
            if self._address.kind == "directory":
                await program.run([command, str(whole)], {}, timeout=_TIMEOUT)
            elif self._address.kind == "sftp":
                await sftp(self._access, sftp_cd(str(whole.parent)), f"{command} {whole.name}")
            else:
                await self._s3("DELETE", str(whole), {})

    async def is_append_only(self, directory: str) -> bool:
        """Whether the target is a bucket that refuses deletions in `directory`. Tries a name that no file has."""
        try:
            if self._address.kind == "s3":
                await self.remove(f"{directory}/{'0' * 64}")
        except ResticError as error:
            if "HTTP Error 5" in str(error):
                raise
            # After any other error, restic finds out: it may reach a server that this client does not.
            return "AccessDenied" in str(error) or "HTTP Error 405" in str(error)
        return False

    async def _s3(self, method: str, path: str, query: Mapping[str, str]) -> bytes:
        def send() -> bytes:
            url = urlsplit(self._access.url.removeprefix("s3:"))._replace(path=quote(path)).geturl()
            return s3_request(method, url, query, s3_environment(self._access.credentials), tls_context(self._access))

        return await asyncio.to_thread(send)

    @contextmanager
    def _explained(self, verb: str) -> Iterator[None]:
        """A directory or bucket that does not exist yet counts as empty: `restic init` creates it."""
        try:
            yield
        except (ResticError, OSError, http.client.HTTPException, ElementTree.ParseError) as error:
            why = str(error) or "it does not answer"
            if "No such file" not in why and "HTTP Error 404" not in why:
                outcome = Outcome.UNREACHABLE if outcome_of(why) is Outcome.FAILED else outcome_of(why)
                cause = f"the target is full: {why}" if outcome is Outcome.FULL else why
                raise ResticError(f"cannot {verb} {self._access.url}: {cause}", outcome) from None
