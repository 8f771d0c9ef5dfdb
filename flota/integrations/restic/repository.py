"""A restic repository. Each snapshot stores the swarm id as its host, and the other BackupSnapshot fields as tags."""

import asyncio
import copy
import json
import os
import re
import time
from collections import defaultdict, deque
from collections.abc import AsyncIterator, Callable, Collection, Iterable, Mapping, Sequence
from contextlib import ExitStack, asynccontextmanager, nullcontext, suppress
from datetime import UTC, datetime, timedelta
from pathlib import Path
from typing import Any
from urllib.parse import parse_qsl, urlencode

from google.protobuf.message import DecodeError

from flota.base.files.disk_reserve import beyond_reserve, while_space_remains
from flota.integrations.restic import program
from flota.integrations.restic.access import ResticError, memory_file, parse_url, restic_settings
from flota.v1.backups_pb2 import BackupRepository, BackUpResponse, BackupSnapshot
from flota.v1.specs_pb2 import BackupPlan
from flota.v1.types_pb2 import VolumeHistory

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
_PERIODS = ("last", "hourly", "daily", "weekly", "monthly", "yearly")
_MISSING = re.compile(r"config file.*(does not exist|no such file)", re.IGNORECASE)
WRONG_PASSWORD = "wrong password"
_SWARM_FILE, _IMAGE_FILE = "swarm.backup", "image.tar"
# All tags are one argument of restic, which Linux limits to 128 KiB.
_MAX_TAG = 48 << 10
CHECK_FAILED = "the check of its repository failed"


class Repository:
    """All methods raise ResticError. Without `cache` restic reads all metadata from the target each time."""

    def __init__(self, access: BackupRepository, cache: Path | None = None) -> None:
        self._access = access
        self._file = _IMAGE_FILE if access.images else _SWARM_FILE
        self._cache = ["--cache-dir", str(cache), "--cleanup-cache"] if cache is not None else ["--no-cache"]

    async def id(self) -> str:
        """Return restic's id of the repository, or "" if the target is reachable but has no such repository."""
        address = parse_url(self._access.url)
        if address.kind == "directory":
            # Never create the directory: if its share is not mounted, backups would go to the node's own disk.
            try:
                await program.run(["test", "-d", address.path or "/"], {}, timeout=_OPEN_TIMEOUT)
            except ResticError:
                raise ResticError(f"the directory {self._access.url} is missing or does not answer") from None
        try:
            return str(_parsed(await self._read("cat", "config"))["id"])
        except ResticError as error:
            if _MISSING.search(str(error)):
                return ""
            raise

    async def prepare(self, expected: Mapping[str, str], lost_hosts: Collection[str] = ()) -> str:
        """Create the repository, or remove its stale locks. Returns its id.

        Writes nothing unless the target has the `expected` repositories (ExpectedRepositories in backups.proto).
        """
        began = time.monotonic()
        found, volume, url = await self.id(), self._access.volume, self._access.url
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
        await self._run(["init"], max(_OPEN_TIMEOUT, for_distance))
        return await self.id()

    async def _unlock(self, lost_hosts: Collection[str] = ()) -> None:
        """Remove the locks that restic considers stale. If all locks are abandoned (`_are_abandoned`), remove all."""
        self._check_writable()
        try:
            if not (locks := await self._locks()):
                return
            is_abandoned = await self._are_abandoned(locks, lost_hosts)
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
        return not others or others <= {one.node for one in await self.snapshots()}

    async def key_id(self) -> str:
        """Return the id of the key that the password opens; empty if it opens none."""
        try:
            return next(str(key["id"]) for key in _parsed(await self._read("key", "list", "--json")) if key["current"])
        except ResticError as error:
            if WRONG_PASSWORD in str(error):
                return ""
            raise

    async def add_key(self, password: bytes) -> None:
        """Let `password` open the repository, too."""
        await self._unlock()
        with ExitStack() as stack:
            await self._run(["key", "add", "--new-password-file", memory_file(stack, password)], _OPEN_TIMEOUT)

    async def remove_key(self, id: str) -> None:
        """Remove another password's key. restic refuses to remove the key that it has opened the repository with."""
        await self._unlock()
        await self._run(["key", "remove", id], _OPEN_TIMEOUT)

    async def is_in_use(self) -> bool:
        """Whether the repository has a lock that its owner still renews."""
        renewed_after = datetime.now(UTC) - _LOCK_TIMEOUT
        return any(datetime.fromisoformat(lock["time"]) >= renewed_after for lock in await self._locks())

    async def _locks(self) -> list[Any]:
        ids = (await self._read("list", "locks")).decode().split()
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
                summary, warning = await self._run(command, _STALL_TIMEOUT, **streams), ""
        except program.Incomplete as error:
            summary, warning = error.summary, f"some files could not be read: {error}"
            unreadable = error.unreadable
        snapshot.id, snapshot.scheduled = _parsed(summary)["snapshot_id"], bool(scheduled_by)
        if unreadable or (warning and not live):
            await self._run(["forget", "--quiet", "--", snapshot.id], _STALL_TIMEOUT)
            if unreadable and isinstance(source, Path):
                raise program.UnreadableSource([_path_below(source, path) for path in unreadable])
            raise ResticError(warning)
        return warning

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

    async def _forget_and_prune(self, *selection: str) -> None:
        """Remove snapshots and prune. Repacking is limited: restic writes new data before it deletes the old."""
        free_bytes = await self._free_bytes()
        limit = [] if free_bytes is None else [f"--max-repack-size={free_bytes // 2}"]
        await self._run(["forget", "--quiet", "--prune", *limit, *selection], _LONG_TIMEOUT)

    async def tend(
        self,
        plan: BackupPlan,
        made: BackUpResponse,
        scheduled_by: str,
        check: bool,
        full_check: bool = False,
        protected: Collection[str] = (),
        has_diverged: Callable[[BackupSnapshot], bool] = lambda backup: False,
    ) -> None:
        """After a backup: if `check`, verify a tenth of the data, or all with `full_check`. Then apply the retention.

        Records the outcome in `made`. Retention applies only to backups of the same swarm and service, and of
        the new backup's origin or `former_origins`. It keeps the backups whose ids are `protected`, and those
        that have diverged from the volume or swarm.
        """
        counts = {period: count for period in _PERIODS if (count := getattr(plan, f"keep_{period}"))}
        among = ["--host", made.snapshot.cluster_id]
        for origin in (made.snapshot.origin, *made.snapshot.former_origins):
            # restic selects the snapshots that match any --tag.
            among += ["--tag", f"plan={scheduled_by},origin={origin}"]
        is_checking = True
        try:
            if check:
                amount = "--read-data" if full_check else "--read-data-subset=10%"
                await self._run(["check", "--quiet", amount], _LONG_TIMEOUT)
                made.fully_checked = full_check
            is_checking = False
            if counts and scheduled_by:
                await self._apply_retention(made, among, counts, protected, has_diverged)
        except ResticError as error:
            made.check_failed = is_checking
            failure = CHECK_FAILED if is_checking else "the removal of old ones failed"
            made.error = "; ".join(filter(None, [f"the backup is written, but {failure}: {error}", made.error]))

    async def damage(self) -> str:
        """Verify all data and return the error, or "" if it is intact. The caller must prevent concurrent jobs."""
        try:
            # Check the structure first: that detects a missing file immediately, whereas reading the data retries for
            # almost a minute.
            for amount in ([], ["--read-data"]):
                await self._run(["--no-lock", "check", "--quiet", *amount], _LONG_TIMEOUT)
        except ResticError as error:
            # An unreachable target does not count as damaged.
            return f"{CHECK_FAILED}: {error}" if await self.id() else ""
        return ""

    async def _apply_retention(
        self,
        made: BackUpResponse,
        among: Sequence[str],
        counts: Mapping[str, int],
        protected: Collection[str],
        has_diverged: Callable[[BackupSnapshot], bool],
    ) -> None:
        """Remove the selected snapshots that have expired, now that the backup `made` is written."""
        listed = await self._run(["--no-lock", "snapshots", "--json", *among], _STALL_TIMEOUT)
        times = {one["id"]: datetime.fromisoformat(one["time"]) for one in _parsed(listed) or ()}
        if diverged := [backup.id for backup in map(_snapshot, _parsed(listed) or ()) if has_diverged(backup)]:
            protected = [*protected, *diverged]
            lacking = "writes that the volume may lack" if self._access.volume else "a state that the managers lack"
            note = f"retention keeps backups with {lacking}: {len(diverged)}, up to {diverged[-1][:8]}"
            made.warning = "; ".join(filter(None, [made.warning, note]))
        # If the clock was set back, older backups have later dates, and restic would remove the new backup first. The
        # retention counts are therefore raised by the number of such backups.
        later = _count_later(made.snapshot.id, times)
        # Skip `forget` if no swarm backup can have expired. It takes an exclusive lock, which a crashed leader would
        # leave behind, and the swarm is backed up often.
        if not self._access.volume and len(times) <= counts.get("last", 1):
            return
        policy = ["--group-by", "host", *among, *(f"--keep-{unit}={count + later}" for unit, count in counts.items())]
        if times.keys().isdisjoint(protected):
            await self._forget_and_prune(*policy)
            return
        # restic can exempt snapshots only by a tag, and adding a tag would change their ids.
        groups = _parsed(await self._run(["forget", "--dry-run", "--json", *policy], _STALL_TIMEOUT))
        if expired := {one["id"] for group in groups for one in group["remove"] or ()} - set(protected):
            await self._forget_and_prune("--", *sorted(expired))

    async def snapshots(self) -> list[BackupSnapshot]:
        """Return all snapshots, oldest first."""
        if not await self.id():
            return []
        listed = await self._run(["--no-lock", "snapshots", "--json"], _STALL_TIMEOUT)
        found = await asyncio.to_thread(lambda: [_snapshot(one) for one in _parsed(listed) or ()])
        return in_order(found)

    async def forget(self, ids: Iterable[str]) -> None:
        """Remove snapshots, and the data that only they need."""
        await self._unlock()
        await self._forget_and_prune("--", *ids)

    async def remove_unused_data(self) -> None:
        """Remove the files that an interrupted backup has left. This repacks nothing, so it needs almost no space."""
        await self._run(["prune", "--quiet", "--max-repack-size", "0"], _LONG_TIMEOUT)

    async def restores_holes(self) -> bool:
        """Whether this restic has `restore --sparse`, which came with 0.15."""
        found = re.search(rb"restic (\d+)\.(\d+)", await self._run(["version"], _OPEN_TIMEOUT))
        return found is not None and (int(found[1]), int(found[2])) >= (0, 15)

    async def restore(self, id: str, into: Path, sparse: bool) -> None:
        """Restore the snapshot's directory under `into`, and verify the restored files."""
        command = ["--no-lock", "restore", "--quiet", "--verify", "--target", str(into)]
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
            command = ["restic", *options, *self._cache, *arguments]
            return await program.run(command, environment, timeout=limit, **streams)


def choose(snapshots: Sequence[BackupSnapshot], id: str) -> BackupSnapshot:
    """Return the snapshot whose id begins with `id`, or the newest if `id` is empty. Raises ResticError.

    A snapshot's origin is its volume's creation time. An id is required if any snapshot has an origin other than the
    newest snapshot's `origin` and `former_origins`. The newest snapshot could then be the backup of an empty volume
    that replaced a lost one.
    """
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


def _count_later(id: str, times: Mapping[str, datetime]) -> int:
    """The number of snapshots that are dated later than this one."""
    own = next((time for other, time in times.items() if other.startswith(id)), None)
    return sum(own is None or time > own for time in times.values())


def _unexpected(finding: str) -> ResticError:
    return ResticError(f"{finding}: mount its storage, or start over with --new-repository")


def _parsed(line: bytes) -> Any:
    try:
        return json.loads(line)
    except ValueError:
        raise ResticError(f"restic's answer is not JSON: {line[:100]!r}") from None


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
