"""Formats a volume's home (the node that holds its data) and its copies, for `volume ls` and `volume inspect`."""

import math
from typing import Any

lazy from google.protobuf.timestamp_pb2 import Timestamp

from flota.client.errors import status_of
from flota.terminal.output.sizes import listed_size
from flota.terminal.session import warn
lazy from flota.specs.docker_api.values import time_of
lazy from flota.specs.syntax.units import NANO, format_duration
lazy from flota.terminal.session import Session
lazy from flota.v1.objects_pb2 import VolumeCopy, VolumeHome
lazy from flota.v1.volume_copies_pb2 import ListHomesRequest, ListHomesResponse, TransferProgress


class Homes:
    """The leader's list of volume homes, indexed by volume name."""

    def __init__(self, listed: ListHomesResponse) -> None:
        self._now = listed.now
        self._transfers = listed.transfers
        self._by_name: dict[str, list[VolumeHome]] = {}
        for home in listed.homes:
            self._by_name.setdefault(home.name, []).append(home)

    def _of(self, name: str, node: str) -> VolumeHome | None:
        homes = self._by_name.get(name) or self._by_name.get(name.removesuffix(".copy"), [])
        return next((home for home in homes if home.hostname == node), homes[0] if homes else None)

    def has_copies(self, name: str) -> bool:
        """Whether the volume has at least one copy."""
        return any(home.copies for home in self._by_name.get(name, ()))

    def columns(self, name: str, node: str) -> dict[str, str]:
        """Return the Home, Copies and Progress cells of a volume on a node. A copy shows those of its original."""
        if (home := self._of(name, node)) is None:
            return {"Home": "", "Copies": "", "Progress": ""}
        copies = ", ".join(f"{copy.hostname} {age_of(copy, self._now)}" for copy in home.copies)
        if home.copy_trouble:
            copies = f"{copies or 'none'} (behind)"
        transfers = [_describe(transfer) for transfer in self._transfers if home.id in transfer.home_ids]
        return {"Home": home.hostname, "Copies": copies, "Progress": "; ".join(transfers)}

    def shape(self, name: str, node: str) -> dict[str, Any]:
        """Return the home and copy fields for `volume inspect`."""
        if (home := self._of(name, node)) is None:
            return {}
        shape: dict[str, Any] = {"Home": {"Node": home.hostname, "NodeID": home.node_id, "Epoch": home.epoch}}
        if home.HasField("promoted"):
            shape["Home"]["PromotedFrom"] = self._copy(home.promoted)
        if home.copies or home.copy_trouble:
            shape["Copies"] = [self._copy(copy) for copy in home.copies]
        return shape | ({"CopiesBehind": home.copy_trouble} if home.copy_trouble else {})

    def _copy(self, copy: VolumeCopy) -> dict[str, Any]:
        return {
            "Node": copy.hostname,
            "NodeID": copy.node_id,
            "Epoch": copy.epoch,
            "Serial": copy.serial,
            "TakenAt": time_of(copy, "taken_at"),
            "Age": age_of(copy, self._now),
        }


def _describe(transfer: TransferProgress) -> str:
    sent = listed_size(transfer.sent_bytes)
    if transfer.is_move:
        return f"moving {listed_size(transfer.size_bytes)} to {transfer.target_hostname}: {sent} sent"
    return f"syncing to {transfer.target_hostname}: {sent} sent"


async def homes(session: Session, *names: str, limit: float | None = None) -> Homes:
    """Fetch the volumes' homes from the leader.

    The result is empty on a worker, or if no leader responds in `limit` seconds.
    """
    try:
        return Homes(await session.volume_copies.ListHomes(ListHomesRequest(names=names), timeout=limit))
    except Exception as error:
        status = status_of(error)
        if not status or (limit is None and status != "FAILED_PRECONDITION"):
            raise
        if status == "DEADLINE_EXCEEDED":
            warn("no leader has answered, so homes and copies are not shown")
        return Homes(ListHomesResponse())


def age_of(copy: VolumeCopy, now: Timestamp) -> str:
    """Return the copy's age, rounded up to seconds: 12s, 1m30s."""
    if not copy.HasField("taken_at"):
        return "unknown"
    return format_duration(math.ceil(max(now.ToNanoseconds() - copy.taken_at.ToNanoseconds(), 0) / NANO) * NANO)
