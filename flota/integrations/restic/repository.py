"""A restic repository. Each snapshot stores the swarm id as its host, and the other BackupSnapshot fields as tags."""

import asyncio
import copy
import json
import os
import re
import time
from collections import defaultdict, deque
from collections.abc import AsyncIterator, Callable, Collection, Iterable, Iterator, Mapping, Sequence
from contextlib import AsyncExitStack, ExitStack, asynccontextmanager, contextmanager, nullcontext, suppress
from datetime import UTC, datetime, timedelta
from pathlib import Path
from typing import TYPE_CHECKING, Any
from urllib.parse import parse_qsl, urlencode

from google.protobuf.message import DecodeError

from flota.base.files.disk_reserve import beyond_reserve, while_space_remains
from flota.integrations.restic import program, retention
from flota.integrations.restic.access import ResticError, memory_file, parse_url, repository_path, restic_settings
from flota.integrations.restic.outcome import Outcome
from flota.v1.backups_pb2 import BackupRepository, BackUpResponse, BackupSnapshot, ListBackupsResponse, UnreadableBackup
from flota.v1.specs_pb2 import BackupPlan
from flota.v1.types_pb2 import VolumeHistory

if TYPE_CHECKING:
    from flota.integrations.restic.target_files import TargetFiles

# Timeouts in seconds. restic itself retries for minutes if a bucket's name is wrong.
_OPEN_TIMEOUT = 60.0
# Over SFTP, `restic init` makes 256 directories, which takes about seven times as many round trips as looking for the
# repository. It gets this many times as long.
_SFTP_INIT_FACTOR = 15
_STALL_TIMEOUT = 900.0
# Timeout in seconds for commands that report no progress.
_LONG_TIMEOUT = 24 * 3600.0
# restic renews its lock every five minutes, but considers another host's lock stale only after thirty.
_LOCK_TIMEOUT = timedelta(minutes=6)
# Seconds between checks of the free space. restic can fill a small disk's reserve in less than a second.
SPACE_POLL_INTERVAL = 0.05
_STRAY_KEY = re.compile(r"config or key (\w+) is damaged")
_ID = re.compile(r"[0-9a-f]{64}")
# The only top-level directory of a volume's snapshot.
VOLUME_ROOT = "_data"
_SWARM_FILE, _IMAGE_FILE = "swarm.backup", "image.tar"
# All tags are one argument of restic, which Linux limits to 128 KiB.
_MAX_TAG = 48 << 10
CHECK_FAILED = "the check of its repository failed"
_APPEND_ONLY = "the target refuses deletions"
_MAKE_ROOM = "restic needs a few megabytes to remove anything: delete another file there, or raise the quota"


class Repository:
    """All methods raise ResticError. Without `cache` restic reads all metadata from the target each time."""

    def __init__(self, access: BackupRepository, cache: Path | None = None) -> None:
        self._access, self._path = access, repository_path(access)
        self._file = _IMAGE_FILE if access.images else _SWARM_FILE
        self._cache = cache

    @property
    def _target(self) -> "TargetFiles":
        # Its HTTP client and XML parser are rarely needed.
        from flota.integrations.restic.target_files import TargetFiles

        self._check_writable()
        return TargetFiles(self._access)

    async def id(self) -> str:
        """Return restic's id of the repository, or "" if the target is reachable but has no such repository."""
        address = parse_url(self._access.url)
        if address.kind == "directory":
            # Never create the directory: if its share is not mounted, backups would go to the node's own disk.
            try:
                await program.run(["test", "-d", address.path or "/"], {}, timeout=_OPEN_TIMEOUT)
            except ResticError:
                why = f"the directory {self._access.url} is missing or does not answer"
                raise ResticError(why, Outcome.UNREACHABLE) from None
        try:
            return str(_parsed(await self._read("cat", "config"))["id"])
        except ResticError as error:
            if error.outcome is Outcome.MISSING:
                return ""
            raise

    async def prepare(self, expected: Mapping[str, str], lost_hosts: Collection[str] = ()) -> str:
        """Create the repository, or remove its stale locks. Returns its id.

        Writes nothing unless the target has the `expected` repositories (ExpectedRepositories in backups.proto).
        """
        began = time.monotonic()
        found, volume, url = await self._id_without_stray_keys(), self._access.volume, self._access.url
        for_distance = round(_SFTP_INIT_FACTOR * (time.monotonic() - began)) if parse_url(url).kind == "sftp" else 0
        if volume in expected and not found:
            raise _unexpected(f"the repository with the earlier backups is missing from {url}")
        if expected.get(volume, "") not in ("", found):
            raise _unexpected(f"{url} has another repository than the one with the earlier backups")
        if found:
            await self._unlock(lost_hosts)
            return found
        if expected and not await self._target_has_any(expected):
            raise _unexpected(f"the repositories of other backups are missing from {url}")
        return await self._create(max(_OPEN_TIMEOUT, for_distance))

    async def _create(self, limit: float) -> str:
        from flota.integrations.restic.creation import turn_to_create

        async with AsyncExitStack() as stack:
            try:
                await stack.enter_async_context(turn_to_create(self._target, self._path, self.id, limit))
            except ResticError:
                # restic may reach a bucket that flota's own client does not, or the key may be limited to repositories.
                if parse_url(self._access.url).kind != "s3":
                    raise
            else:
                # List the keys first: a program that takes no turn may finish its `init` at any moment.
                keys = await self._keys()
                if found := await self.id():
                    return found
                await self._remove_leftovers(keys)
            await self._run(["init"], limit)
        return await self.id()

    async def _remove_leftovers(self, keys: Iterable[str]) -> None:
        """Remove the key of an interrupted `init`, which would not fit the new repository."""
        if await self._target.names(f"{self._path}/snapshots/"):
            why = f"{self._access.url}/{self._path} has backups, but no file `config`: put it back, or move them away"
            raise ResticError(why, Outcome.DAMAGED)
        for key in keys:
            await self._target.remove(f"{self._path}/keys/{key}")

    async def _keys(self) -> list[str]:
        return list(filter(_ID.fullmatch, await self._target.names(f"{self._path}/keys/")))

    async def _id_without_stray_keys(self) -> str:
        """Like `id`, but first remove the keys that a second `init` has left, if another key opens the repository.

        restic uses the first key that has the password, even if that key does not fit.
        """
        try:
            return await self.id()
        except ResticError as error:
            if not (stray := _STRAY_KEY.search(str(error))):
                raise
            for key in await self._keys():
                with suppress(ResticError):
                    await self._run(["--key-hint", key, "key", "remove", stray[1]], _OPEN_TIMEOUT)
                    break
            else:
                raise
        return await self._id_without_stray_keys()

    async def _unlock(self, lost_hosts: Collection[str] = ()) -> None:
        """Remove the locks that restic considers stale. If all locks are abandoned (`_are_abandoned`), remove all."""
        self._check_writable()
        try:
            if not (ids := await self._ids("locks")) or await self._target.is_append_only(f"{self._path}/locks"):
                return
            is_abandoned = await self._are_abandoned(await self._locks(ids), lost_hosts)
        except ResticError:
            # The lock was removed in the meantime, so its owner was still running.
            is_abandoned = False
        await self._run(["unlock", *(["--remove-all"] if is_abandoned else [])], _OPEN_TIMEOUT)

    async def _are_abandoned(self, locks: Sequence[Any], lost_hosts: Collection[str]) -> bool:
        """Whether no lock is being renewed, and each belongs to a lost node or a node that has written a backup here.

        The leader runs one job at a time for a repository, but an unreachable node may still run restic.
        """
        renewed_after = datetime.now(UTC) - _LOCK_TIMEOUT
        if any(datetime.fromisoformat(lock["time"]) >= renewed_after for lock in locks):
            return False
        others = {lock.get("hostname") for lock in locks} - set(lost_hosts)
        return not others or others <= {one.node for one in (await self.listing()).snapshots}

    async def key_id(self) -> str:
        """Return the id of the key that the password opens; empty if it opens none."""
        try:
            return next(str(key["id"]) for key in _parsed(await self._read("key", "list", "--json")) if key["current"])
        except ResticError as error:
            if error.report.is_wrong_password:
                return ""
            raise

    async def add_key(self, password: bytes) -> None:
        """Let `password` open the repository, too."""
        await self._unlock()
        with ExitStack() as stack:
            await self._run(["key", "add", "--new-password-file", memory_file(stack, password)], _OPEN_TIMEOUT)

    async def remove_key(self, id: str) -> None:
        """Remove another password's key. restic refuses to remove the key that it has opened the repository with."""
        await self._check_deletable("locks")
        await self._unlock()
        await self._run(["key", "remove", id], _OPEN_TIMEOUT)

    async def is_in_use(self) -> bool:
        """Whether the repository has a lock that its owner still renews."""
        renewed_after = datetime.now(UTC) - _LOCK_TIMEOUT
        locks = await self._locks(await self._ids("locks"))
        return any(datetime.fromisoformat(lock["time"]) >= renewed_after for lock in locks)

    async def _ids(self, kind: str) -> list[str]:
        return (await self._read("list", kind)).decode().split()

    async def _locks(self, ids: Iterable[str]) -> list[Any]:
        return [_parsed(await self._read("cat", "lock", id)) for id in ids]

    async def _target_has_any(self, expected: Mapping[str, str]) -> bool:
        for volume, id in expected.items():
            access = copy.deepcopy(self._access)
            access.volume = volume
            if (found := await Repository(access).id()) and id in ("", found):
                return True
        return False

    async def save(self, source: Path | int, snapshot: BackupSnapshot, scheduled_by: str, live: bool = False) -> str:
        """Back up a directory, or the swarm's file from a descriptor. Sets the id of `snapshot`; returns a warning.

        A snapshot with unreadable files is removed. With `live` it stays, unless the disk has failed: files may vanish
        from a directory in use.
        """
        tags = [f"node={snapshot.node}", f"origin={snapshot.origin}", f"size={snapshot.size_bytes}"]
        tags += [f"epoch={snapshot.epoch}", f"generation={snapshot.generation}"] if snapshot.generation else []
        tags += [f"branch={snapshot.branch_id}", f"state={snapshot.branch_count}"] if snapshot.branch_count else []
        tags += [f"history={snapshot.history.SerializeToString().hex()}"] if snapshot.history.branches else []
        tags += [f"continues={origin}" for origin in snapshot.former_origins]
        tags += [f"services={'+'.join(snapshot.users.services)}"] if snapshot.HasField("users") else []
        tags += [f"holes={snapshot.hole_bytes}"] if snapshot.hole_bytes else []
        tags += [f"plan={scheduled_by}"] if scheduled_by else []
        tags += [f"set={snapshot.set_id}", f"with={'+'.join(snapshot.other_volumes)}"] if snapshot.set_id else []
        tags += [f"image={image.snapshot_id}:{image.reference}" for image in snapshot.images]
        tags += _volume_tags(snapshot)
        command = ["backup", "--json", "--host", snapshot.cluster_id, "--tag", ",".join(tags)]
        if isinstance(source, Path):
            # Pass the directory by name: with ".", its own owner and mode would be lost.
            command += ["--one-file-system", "--", source.name]
            streams: dict[str, Any] = {"cwd": source.parent}
        else:
            command += ["--stdin", "--stdin-filename", self._file]
            streams = {"stdin": source}
        unreadable: Sequence[str] = ()
        try:
            # For volumes, the worker enforces the disk reserve, because it knows their disk.
            async with nullcontext() if isinstance(source, Path) else self._keeping_reserve():
                summary, warning = await self._back_up(command, streams), ""
        except program.Incomplete as error:
            summary, warning = error.output, f"some files could not be read: {error}"
            unreadable = error.report.disk_errors
        snapshot.id, snapshot.scheduled = _parsed(summary)["snapshot_id"], bool(scheduled_by)
        if unreadable or (warning and not live):
            await self._run(["forget", "--quiet", "--", snapshot.id], _STALL_TIMEOUT)
            if unreadable and isinstance(source, Path):
                raise program.UnreadableSource([_path_below(source, path) for path in unreadable])
            raise ResticError(warning)
        return warning

    async def _back_up(self, command: Sequence[str], streams: Mapping[str, Any]) -> bytes:
        try:
            return await self._run(command, _STALL_TIMEOUT, **streams)
        except ResticError as error:
            if error.report.snapshots and "--force" not in command:
                # restic reads all snapshots to find a parent, and fails at an unreadable one. --force needs no parent.
                return await self._back_up([command[0], "--force", *command[1:]], streams)
            if error.outcome is Outcome.FULL:
                with suppress(ResticError):
                    await self.remove_unused_data()
            raise

    @asynccontextmanager
    async def _keeping_reserve(self) -> AsyncIterator[None]:
        """Abort the block when a directory target reaches its disk's reserve for tasks, and remove the partial data."""

        async def has_space() -> bool:
            return await self._free_bytes() != 0

        full = ResticError(f"too little room in {self._access.url}: the rest of its disk is reserved for tasks")
        try:
            async with (
                nullcontext()
                if await self._free_bytes() is None
                else while_space_remains(has_space, SPACE_POLL_INTERVAL, full)
            ):
                yield
        except ResticError as error:
            if error is full:
                with suppress(ResticError):
                    await self.remove_unused_data()
            raise

    async def _free_bytes(self) -> int | None:
        """Return a directory target's free bytes beyond the disk reserve; None for other targets."""
        address = parse_url(self._access.url)
        # Ignore an unreadable directory here: restic reports that error itself.
        with suppress(OSError):
            if address.kind == "directory":
                return (await asyncio.to_thread(beyond_reserve, Path(address.path or "/")))[0]
        return None

    async def _prune(self) -> None:
        """Remove the data that no snapshot needs. Repacking is limited: restic writes before it deletes.

        `forget --prune` is unsafe: restic 0.17 and 0.18 also prune the data of snapshots that they failed to remove.
        """
        free_bytes = await self._free_bytes()
        limit = [] if free_bytes is None else [f"--max-repack-size={free_bytes // 2}"]
        try:
            await self._run(["prune", "--quiet", *limit], _LONG_TIMEOUT)
        except ResticError as error:
            if error.outcome is not Outcome.FULL:
                raise
            await self.remove_unused_data()

    async def _check_deletable(self, directory: str) -> None:
        """Call this before an exclusive lock. One that a bucket cannot delete would block all later backups."""
        if await self._target.is_append_only(f"{self._path}/{directory}"):
            raise ResticError(_APPEND_ONLY, Outcome.REFUSED)

    async def tend(
        self,
        plan: BackupPlan,
        made: BackUpResponse,
        scheduled_by: str,
        check: bool,
        full_check: bool = False,
        protected: Collection[str] = (),
        has_diverged: Callable[[BackupSnapshot], bool] = lambda backup: False,
        is_of_former: Callable[[BackupSnapshot, BackupSnapshot], bool] = lambda backup, new: False,
    ) -> None:
        """After a backup: if `check`, verify a tenth of the data, or all with `full_check`. Then apply the retention.

        Records the outcome in `made`. Retention applies only to backups of the same swarm and service, and of
        the new backup's origin or `former_origins`. It keeps the backups whose ids are `protected`, and those
        that have diverged from the volume or swarm. `is_of_former` finds those of a swarm that has been replaced.
        """
        counts = {period: count for period in retention.PERIODS if (count := getattr(plan, f"keep_{period}"))}
        expires = bool(counts and scheduled_by)
        if scheduled_by and self._access.volume and not counts:
            made.expiry_refused = False
        # Listing a repository that keeps every scheduled backup may take minutes, so leave that to the weekly check.
        if scheduled_by and not (check or expires):
            return
        made.check_postponed = check
        with noted(made, "the earlier ones could not be listed"):
            # The cache may still have a snapshot that the target has lost.
            listed, unreadable = await Repository(self._access)._listed()
            made.listed.SetInParent()
            made.listed.unreadable.extend(unreadable)
            if unreadable or (check and not await self.check(made, full_check)) or not expires:
                return
            with noted(made, "the removal of old ones failed"):
                expired = self._expired(made, listed, scheduled_by, counts, protected, has_diverged, is_of_former)
                await self.expire(expired, made)

    async def check(self, made: BackUpResponse, is_full: bool) -> bool:
        """Verify a tenth of the data, or all of it. Records the outcome in `made`, and returns whether it is intact."""
        made.check_postponed = True
        with noted(made, "its repository could not be checked"):
            # Nobody prunes an append-only bucket, and it might not delete the lock.
            lock = ["--no-lock"] if await self._target.is_append_only(f"{self._path}/locks") else []
            damage = await self._damage(*lock, "check", "--read-data" if is_full else "--read-data-subset=10%")
            made.check_postponed = False
            if not damage:
                made.fully_checked = is_full
                return True
            made.check_failed = True
            add_error(made, damage)
        return False

    async def damage(self) -> str:
        """Verify all data and return the damage, or "" if none is found. The caller must prevent concurrent jobs."""
        with suppress(ResticError):
            # Check the structure first: that detects a missing file immediately, whereas reading the data retries for
            # almost a minute.
            return await self._damage("--no-lock", "check") or await self._damage("--no-lock", "check", "--read-data")
        return ""

    async def _damage(self, *command: str) -> str:
        try:
            await self._run([*command, "--quiet"], _LONG_TIMEOUT)
        except ResticError as error:
            # A share that was unmounted during the check seems to have lost its files.
            if error.outcome is not Outcome.DAMAGED or not await self.id():
                raise
            return f"{CHECK_FAILED}: {error}"
        return ""

    def _expired(
        self,
        made: BackUpResponse,
        listed: Sequence[Any],
        scheduled_by: str,
        counts: Mapping[str, int],
        protected: Collection[str],
        has_diverged: Callable[[BackupSnapshot], bool],
        is_of_former: Callable[[BackupSnapshot, BackupSnapshot], bool],
    ) -> list[str]:
        """Return the ids of the `listed` snapshots that have expired, now that the backup `made` is written."""
        new = made.snapshot
        groups = [(f"plan={scheduled_by}", f"origin={origin}") for origin in (new.origin, *new.former_origins)]
        own = (one for one in listed if one.get("hostname") == new.cluster_id)
        listed = [one for one in own if any(set(one.get("tags") or ()).issuperset(tags) for tags in groups)]
        times = {one["id"]: datetime.fromisoformat(one["time"]) for one in listed}
        if diverged := [backup.id for backup in map(_snapshot, listed) if has_diverged(backup)]:
            lacking = "writes that the volume may lack" if self._access.volume else "a state that the managers lack"
            _add_warning(made, f"retention keeps backups with {lacking}: {len(diverged)}, up to {diverged[-1][:8]}")
        former = {backup.id for backup in map(_snapshot, listed) if is_of_former(backup, new)}
        return sorted(retention.expired(times, new.id, counts, diverged, former) - {*protected})

    async def expire(self, ids: Sequence[str], made: BackUpResponse) -> None:
        """Remove snapshots after the backup `made`. If the target refuses, record that in `made`, as it is no error."""
        if not ids:
            return
        try:
            await self._check_deletable("snapshots")
            await self._run(["forget", "--quiet", "--", *ids], _STALL_TIMEOUT)
            await self._prune()
            # Set the field, but keep a refusal in another repository of this backup.
            made.expiry_refused |= False
        except ResticError as error:
            if error.outcome is not Outcome.REFUSED or not _is_about_deleting(error):
                raise
            made.expiry_refused = True

    async def listing(self) -> ListBackupsResponse:
        """Return the snapshots, oldest first, and those that cannot be read."""
        if not await self.id():
            return ListBackupsResponse()
        listed, unreadable = await self._listed()
        found = await asyncio.to_thread(lambda: in_order(map(_snapshot, listed)))
        return ListBackupsResponse(snapshots=found, unreadable=unreadable)

    async def snapshots(self) -> list[BackupSnapshot]:
        """Return all snapshots, oldest first. Fails if one cannot be read."""
        if (listing := await self.listing()).unreadable:
            raise ResticError(unreadable_text(listing.unreadable), Outcome.INCOMPLETE)
        return list(listing.snapshots)

    async def _listed(self) -> tuple[list[Any], list[UnreadableBackup]]:
        try:
            output, causes = await self._run(["--no-lock", "snapshots", "--json"], _STALL_TIMEOUT), {}
        except program.Incomplete as error:
            if error.report.lacks_list or not error.report.snapshots:
                raise
            output, causes = error.output, error.report.snapshots
        # A snapshot that was removed during the listing is not unreadable.
        ids = await self._ids("snapshots") if causes else []
        unreadable = [UnreadableBackup(id=id, cause=causes[id[:8]]) for id in sorted(ids) if id[:8] in causes]
        return await asyncio.to_thread(_parsed, output) or [], unreadable

    async def forget(self, ids: Sequence[str]) -> None:
        """Remove snapshots, also unreadable ones, and the data that only they need."""
        await self._check_deletable("snapshots")
        with _advised("the removal failed"):
            await self._unlock()
            try:
                await self._run(["forget", "--quiet", "--", *ids], _STALL_TIMEOUT)
            except program.Incomplete as error:
                if error.report.lacks_list or not error.report.snapshots:
                    raise
                # restic skips a snapshot that it cannot read.
                for id in (one for one in ids if one[:8] in error.report.snapshots and _ID.fullmatch(one)):
                    try:
                        await self._target.remove(path := f"{self._path}/snapshots/{id}")
                    except ResticError as refusal:
                        raise ResticError(f"{refusal}; delete {path} there yourself", refusal.outcome) from None
        if left := set(ids).intersection(await self._ids("snapshots")):
            raise ResticError(f"the target still has backup {min(left)[:8]}", Outcome.INCOMPLETE)
        with _advised("the backups are removed, but not their data"):
            await self._prune()

    async def remove_unused_data(self) -> None:
        """Remove the files that an interrupted backup has left. This repacks nothing, so it needs almost no space."""
        await self._check_deletable("snapshots")
        await self._run(["prune", "--quiet", "--max-repack-size", "0"], _LONG_TIMEOUT)

    async def restores_holes(self) -> bool:
        """Whether this restic has `restore --sparse`, which came with 0.15."""
        found = re.search(rb"restic (\d+)\.(\d+)", await self._run(["version"], _OPEN_TIMEOUT))
        return found is not None and (int(found[1]), int(found[2])) >= (0, 15)

    async def list_files(self, id: str, paths: Sequence[str], descriptor: int) -> None:
        """Write a line of JSON to `descriptor` for each file of a volume's snapshot, or for those at `paths`."""
        below = (f"/{VOLUME_ROOT}/{path}" for path in paths)
        await self._run(
            ["--no-lock", "ls", "--json", "--recursive", "--", id, *below], _LONG_TIMEOUT, stdout=descriptor
        )

    async def restore(self, id: str, into: Path, sparse: bool, paths: Sequence[str] = ()) -> None:
        """Restore the snapshot's directory, or only the `paths` in it, under `into`. Verify the restored files."""
        command = ["--no-lock", "restore", "--quiet", "--verify", "--target", str(into)]
        # restic takes patterns, in which a backslash quotes a character.
        command += (f"--include=/{VOLUME_ROOT}/" + re.sub(r"[\\*?[\]]", r"\\\g<0>", path) for path in paths)
        await self._run([*command, *(["--sparse"] if sparse else []), "--", id], _LONG_TIMEOUT)

    async def fetch(self, id: str, descriptor: int) -> None:
        """Write the file of a snapshot of the swarm or of an image to `descriptor`."""
        await self._run(["--no-lock", "dump", "--", id, f"/{self._file}"], _LONG_TIMEOUT, stdout=descriptor)

    async def _read(self, *arguments: str) -> bytes:
        """The whole output of a command that needs no lock."""
        with os.fdopen(os.memfd_create("restic-output", os.MFD_CLOEXEC), "rb") as output:
            await self._run(["--no-lock", "--quiet", *arguments], _OPEN_TIMEOUT, stdout=output.fileno())
            output.seek(0)
            return output.read()

    def _check_writable(self) -> None:
        if self._access.read_only:
            raise ResticError("this swarm is a recovery drill, which does not write to backup targets")

    async def _run(self, arguments: Sequence[str], limit: float, **streams: Any) -> bytes:
        if arguments[0] not in ("--no-lock", "version"):
            self._check_writable()
        with restic_settings(self._access) as (options, environment):
            cache = ["--cache-dir", str(self._cache), "--cleanup-cache"] if self._cache else ["--no-cache"]
            command = ["restic", *options, *cache, *arguments]
            try:
                return await program.run(command, environment, timeout=limit, **streams)
            except ResticError as error:
                # restic also writes to this node's disk: restored files, its cache and temporary files.
                places = filter(None, ["restic-temp-", "restic-check-cache", self._cache])
                is_local = arguments[0] == "--no-lock" or any(str(place) in str(error) for place in places)
                if error.outcome is Outcome.FULL and not is_local:
                    raise ResticError(f"the target is full: {error}", Outcome.FULL) from None
                raise


def add_error(made: BackUpResponse, text: str) -> None:
    """Record that a step after the backup has failed."""
    made.error = "; ".join(filter(None, [f"the backup is written, but {text}", made.error]))


def _add_warning(made: BackUpResponse, text: str) -> None:
    made.warning = "; ".join(filter(None, [made.warning, text]))


@contextmanager
def noted(made: BackUpResponse, failure: str) -> Iterator[None]:
    """Record a ResticError of a step after the backup. A lock only postpones the step: swarms may share a target."""
    try:
        yield
    except ResticError as error:
        if error.outcome is Outcome.LOCKED:
            _add_warning(made, f"{failure}, and the next backup tries again: {error}")
        else:
            add_error(made, f"{failure}: {error}")


@contextmanager
def _advised(failure: str) -> Iterator[None]:
    try:
        yield
    except ResticError as error:
        remedy = f"; {_MAKE_ROOM}" if error.outcome is Outcome.FULL else ""
        raise ResticError(f"{failure}: {error}{remedy}", error.outcome) from None


def _is_about_deleting(error: ResticError) -> bool:
    return str(error) == _APPEND_ONLY or error.report.failed_to_delete


def unreadable_text(backups: Sequence[UnreadableBackup]) -> str:
    """Name the first few unreadable backups, and the first one's cause."""
    more = f" and {len(backups) - 5} more" if len(backups) > 5 else ""
    ids = ", ".join(one.id[:8] for one in backups[:5])
    return f"backup{'s' * (len(backups) > 1)} {ids}{more} cannot be read ({backups[0].cause})"


def choose(snapshots: Sequence[BackupSnapshot], id: str, unreadable: Sequence[UnreadableBackup] = ()) -> BackupSnapshot:
    """Return the snapshot whose id begins with `id`, or the newest if `id` is empty. Raises ResticError.

    A snapshot's origin is its volume's creation time. An id is required if any snapshot has an origin other than the
    newest snapshot's `origin` and `former_origins`. The newest snapshot could then be the backup of an empty volume
    that replaced a lost one. An id is also required if any snapshot is `unreadable`, since that may be the newest.
    """
    if id and (named := [one for one in unreadable if one.id.startswith(id)]):
        raise ResticError(unreadable_text(named), Outcome.INCOMPLETE)
    if unreadable and not id:
        older = "".join(f", and may be newer: choose an older one with --backup {one.id[:8]}" for one in snapshots[-1:])
        raise ResticError(unreadable_text(unreadable) + older, Outcome.INCOMPLETE)
    if not snapshots:
        raise ResticError("there is no backup")
    if not id:
        origins, newest = {one.origin for one in snapshots}, snapshots[-1]
        if origins - {newest.origin, *newest.former_origins}:
            raise ResticError(f"the backups are of {len(origins)} different origins: choose one with --backup ID")
        return snapshots[-1]
    found = [one for one in snapshots if one.id.startswith(id)]
    if len(found) != 1:
        raise ResticError(f"{len(found)} backups begin with {id!r}" if found else f"there is no backup {id!r}")
    return found[0]


def in_order(snapshots: Iterable[BackupSnapshot]) -> list[BackupSnapshot]:
    """Sort snapshots by time. Those of one volume (origin) go by epoch and generation, as clocks may be wrong."""
    by_time = sorted(snapshots, key=lambda one: one.time.ToNanoseconds())
    by_state: defaultdict[str, deque[BackupSnapshot]] = defaultdict(deque)
    for snapshot in sorted(by_time, key=lambda one: (one.epoch, one.generation)):
        if snapshot.generation:
            by_state[snapshot.origin].append(snapshot)
    return [by_state[one.origin].popleft() if one.generation else one for one in by_time]


def _path_below(source: Path, path: str) -> str:
    """Return a path from restic relative to `source`. restic's are absolute, or relative to the parent directory."""
    parts = Path(path).parts
    if Path(path).is_absolute():
        # restic's working directory has no symbolic links.
        parts = parts[len(source.parent.resolve().parts) :]
    return str(Path(*parts[1:]))


def _unexpected(finding: str) -> ResticError:
    return ResticError(f"{finding}: mount its storage, or start over with --new-repository")


def _parsed(line: bytes) -> Any:
    try:
        return json.loads(line)
    except ValueError:
        raise ResticError("restic's answer is incomplete, or no JSON") from None


def _volume_tags(snapshot: BackupSnapshot) -> list[str]:
    """Return tags for the labels and options. They are URL-encoded, because restic separates tags with commas."""
    fields = (("labels", snapshot.labels), ("options", snapshot.options))
    tags = (f"{name}={urlencode(sorted(values.items()))}" for name, values in fields if values)
    return [tag for tag in tags if len(tag) <= _MAX_TAG]


def _number(text: str) -> int:
    return int(text) if text.isdecimal() else 0


def _snapshot(listed: Any) -> BackupSnapshot:
    tags = dict(tag.partition("=")[::2] for tag in listed.get("tags") or ())
    snapshot = BackupSnapshot(
        id=listed["id"],
        cluster_id=listed.get("hostname", ""),
        node=tags.get("node", ""),
        origin=tags.get("origin", ""),
        size_bytes=_number(tags.get("size", "")),
        hole_bytes=_number(tags.get("holes", "")),
        epoch=_number(tags.get("epoch", "")),
        generation=_number(tags.get("generation", "")),
        branch_id=_number(tags.get("branch", "")),
        branch_count=_number(tags.get("state", "")),
        scheduled="plan" in tags,
        set_id=tags.get("set", ""),
        other_volumes=filter(None, tags.get("with", "").split("+")),
        labels=dict(parse_qsl(tags.get("labels", ""), keep_blank_values=True)),
        options=dict(parse_qsl(tags.get("options", ""), keep_blank_values=True)),
    )
    if "history" in tags:
        with suppress(ValueError, DecodeError):
            snapshot.history.CopyFrom(VolumeHistory.FromString(bytes.fromhex(tags["history"])))
    if "services" in tags:
        snapshot.users.SetInParent()
        snapshot.users.services.extend(filter(None, tags["services"].split("+")))
    for tag in listed.get("tags") or ():
        if tag.startswith("continues="):
            snapshot.former_origins.append(tag.removeprefix("continues="))
        elif tag.startswith("image="):
            snapshot_id, _, reference = tag.removeprefix("image=").partition(":")
            snapshot.images.add(snapshot_id=snapshot_id, reference=reference)
    snapshot.time.FromDatetime(datetime.fromisoformat(listed["time"]))
    return snapshot
