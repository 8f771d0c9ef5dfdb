"""What precedes a backup: the repository is created, or checked to be the expected one. Raises ResticError."""

import copy
import re
import time
from collections.abc import Collection, Iterable, Mapping
from contextlib import AsyncExitStack, suppress

from flota.integrations.restic.access import ResticError, parse_url
from flota.integrations.restic.outcome import Outcome
from flota.integrations.restic.repository import ID, OPEN_TIMEOUT, Repository

# Over SFTP, `restic init` makes 256 directories, which takes about seven times as many round trips as looking for the
# repository. It gets this many times as long.
_SFTP_INIT_FACTOR = 15
_STRAY_KEY = re.compile(r"config or key (\w+) is damaged")


async def prepare(repository: Repository, expected: Mapping[str, str], lost_hosts: Collection[str] = ()) -> str:
    """Create the repository, or remove its stale locks. Returns its id.

    Writes nothing unless the target has the `expected` repositories (ExpectedRepositories in backups.proto).
    """
    began = time.monotonic()
    found, volume, url = await _id_without_stray_keys(repository), repository.access.volume, repository.access.url
    for_distance = round(_SFTP_INIT_FACTOR * (time.monotonic() - began)) if parse_url(url).kind == "sftp" else 0
    if volume in expected and not found:
        raise _unexpected(f"the repository with the earlier backups is missing from {url}")
    if expected.get(volume, "") not in ("", found):
        raise _unexpected(f"{url} has another repository than the one with the earlier backups")
    if found:
        await repository.unlock(lost_hosts)
        return found
    if expected and not await _target_has_any(repository, expected):
        raise _unexpected(f"the repositories of other backups are missing from {url}")
    return await _create(repository, max(OPEN_TIMEOUT, for_distance))


async def _create(repository: Repository, limit: float) -> str:
    from flota.integrations.restic.creation import turn_to_create

    async with AsyncExitStack() as stack:
        try:
            await stack.enter_async_context(turn_to_create(repository.target, repository.path, repository.id, limit))
        except ResticError:
            # restic may reach a bucket that flota's own client does not, or the key may be limited to repositories.
            if parse_url(repository.access.url).kind != "s3":
                raise
        else:
            # List the keys first: a program that takes no turn may finish its `init` at any moment.
            keys = await _keys(repository)
            if found := await repository.id():
                return found
            await _remove_leftovers(repository, keys)
        await repository.run(["init"], limit)
    return await repository.id()


async def _remove_leftovers(repository: Repository, keys: Iterable[str]) -> None:
    """Remove the key of an interrupted `init`, which would not fit the new repository."""
    if await repository.target.names(f"{repository.path}/snapshots/"):
        place = f"{repository.access.url}/{repository.path}"
        why = f"{place} has backups, but no file `config`: put it back, or move them away"
        raise ResticError(why, Outcome.DAMAGED)
    for key in keys:
        await repository.target.remove(f"{repository.path}/keys/{key}")


async def _keys(repository: Repository) -> list[str]:
    return list(filter(ID.fullmatch, await repository.target.names(f"{repository.path}/keys/")))


async def _id_without_stray_keys(repository: Repository) -> str:
    """Like `id`, but first remove the keys that a second `init` has left, if another key opens the repository.

    restic uses the first key that has the password, even if that key does not fit.
    """
    try:
        return await repository.id()
    except ResticError as error:
        if not (stray := _STRAY_KEY.search(str(error))):
            raise
        for key in await _keys(repository):
            with suppress(ResticError):
                await repository.run(["--key-hint", key, "key", "remove", stray[1]], OPEN_TIMEOUT)
                break
        else:
            raise
    return await _id_without_stray_keys(repository)


async def _target_has_any(repository: Repository, expected: Mapping[str, str]) -> bool:
    for volume, id in expected.items():
        access = copy.deepcopy(repository.access)
        access.volume = volume
        if (found := await Repository(access).id()) and id in ("", found):
            return True
    return False


def _unexpected(finding: str) -> ResticError:
    return ResticError(f"{finding}: mount its storage, or start over with --new-repository")
