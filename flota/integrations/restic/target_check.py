"""Tries a backup target: writes and removes an empty entry, and opens the swarm's repository if there is one."""

import asyncio
import http.client
import secrets
from contextlib import suppress
from pathlib import PurePosixPath
from urllib.parse import quote, urlsplit

from flota.integrations.restic import program
from flota.integrations.restic.access import ResticError, parse_url, s3_environment
from flota.integrations.restic.listing import s3_request, sftp, sftp_cd, tls_context, volume_names
from flota.integrations.restic.repository import Repository
from flota.v1.backups_pb2 import BackupRepository

_TIMEOUT = 20.0


async def why_unusable(access: BackupRepository) -> str:
    """Return why this machine cannot back up to the target; empty if it can."""
    try:
        async with asyncio.timeout(_TIMEOUT):
            if parse_url(access.url).kind == "s3":
                # restic retries a refused request for minutes.
                await volume_names(access)
            if not access.read_only:
                await _write(access, f".flota-check-{secrets.token_hex(4)}")
            await Repository(access).id()
    except TimeoutError:
        return f"{access.url} does not answer within {_TIMEOUT:g} s"
    except (OSError, http.client.HTTPException) as error:
        return f"cannot write to {access.url}: {error}"
    except ResticError as error:
        return str(error)
    return ""


async def _write(access: BackupRepository, name: str) -> None:
    address = parse_url(access.url)
    if address.kind == "directory":
        # A share that does not answer would block a thread for good.
        for command in ("mkdir", "rmdir"):
            await program.run([command, f"{address.path}/{name}"], {}, timeout=_TIMEOUT)
    elif address.kind == "sftp":
        # restic creates missing directories, so write to the deepest one that exists. "-" ignores a failure.
        descent = (f"-{sftp_cd(str(path))}" for path in reversed(PurePosixPath("/", address.path, name).parents))
        await sftp(access, *descent, f"mkdir {name}", f"rmdir {name}")
    else:
        await asyncio.to_thread(_write_to_s3, access, f"{address.path}/{name}")


def _write_to_s3(access: BackupRepository, path: str) -> None:
    url = urlsplit(access.url.removeprefix("s3:"))._replace(path=quote(path)).geturl()
    context = tls_context(access)
    s3_request("PUT", url, {}, s3_environment(access.credentials), context)
    # The key may be append-only.
    with suppress(OSError):
        s3_request("DELETE", url, {}, s3_environment(access.credentials), context)
