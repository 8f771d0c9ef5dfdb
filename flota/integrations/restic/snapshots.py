"""Encodes, orders and chooses snapshots. Pure.

Each snapshot stores the swarm id as its host, and the other BackupSnapshot fields as tags.
"""

from collections import defaultdict, deque
from collections.abc import Iterable, Sequence
from contextlib import suppress
from datetime import datetime
from typing import Any
from urllib.parse import parse_qsl, urlencode

from google.protobuf.message import DecodeError

from flota.integrations.restic.access import ResticError
from flota.integrations.restic.outcome import Outcome
from flota.v1.backups_pb2 import BackupSnapshot, UnreadableBackup
from flota.v1.types_pb2 import VolumeHistory

# All tags are one argument of restic, which Linux limits to 128 KiB.
_MAX_TAG = 48 << 10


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


def tags_of(snapshot: BackupSnapshot, scheduled_by: str) -> list[str]:
    """Return the tags that store the fields of a snapshot."""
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
    return tags + _volume_tags(snapshot)


def _volume_tags(snapshot: BackupSnapshot) -> list[str]:
    """Return tags for the labels and options. They are URL-encoded, because restic separates tags with commas."""
    fields = (("labels", snapshot.labels), ("options", snapshot.options))
    tags = (f"{name}={urlencode(sorted(values.items()))}" for name, values in fields if values)
    return [tag for tag in tags if len(tag) <= _MAX_TAG]


def _number(text: str) -> int:
    return int(text) if text.isdecimal() else 0


def from_listed(listed: Any) -> BackupSnapshot:
    """Decode an entry of `restic snapshots --json`."""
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
