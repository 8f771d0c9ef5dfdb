"""Polls the state that the Watch stream lacks: volume home nodes, backups and followed stacks."""

import re
from dataclasses import dataclass, field
from typing import TYPE_CHECKING, NamedTuple

from google.protobuf.empty_pb2 import Empty

from flota.client.stacks.git_sync import followed
from flota.client.text.formatting import seconds_of
from flota.specs.messages.diagnostics import Wording, quoting, read_field
from flota.specs.stacks.git_sync import short, state_of
from flota.v1.backups_pb2 import BackupStatus, BackupTarget
from flota.v1.following_pb2 import FollowedStack
from flota.v1.objects_pb2 import VolumeHome
from flota.v1.volume_copies_pb2 import ListHomesRequest

if TYPE_CHECKING:
    from flota.client.session import Session

_CALL_SECONDS = 10.0
_TONES = {"synced": "ok", "failed": "bad", "error": "bad"}
_HTTP = re.compile(r"(https?://)(?:[^/]*@)?([^?#]+)")
_SSH = re.compile(r"ssh://(?:[^/]*@)?([\w.-]+)(?::\d+)?/(.+)|(?:[^/:]*@)?([\w.-]+):(?!//)/?(.+)")


@dataclass(frozen=True)
class Storage:
    """The result of one poll."""

    homes: list[VolumeHome] = field(default_factory=list)
    backups: list[BackupStatus] = field(default_factory=list)
    targets: list[BackupTarget] = field(default_factory=list)
    followed: dict[str, FollowedStack] = field(default_factory=dict)


class Following(NamedTuple):
    """The status of a stack that follows a git repository. `commit` is the deployed commit; `note` is any error."""

    commit: str
    tone: str
    state: str
    note: Wording
    looked_at: float
    stack: str


def following(stack: FollowedStack) -> Following:
    """Return the display status of a followed stack."""
    status, (state, note) = stack.status, state_of(stack.status)
    tone = _TONES.get(state, "busy")
    worded = note and quoting(note, read_field(status, "failure"), read_field(status.run, "reason"))
    return Following(short(status.commit), tone, state, worded, seconds_of(status.looked_at), stack.name)


def web_page_of(url: str) -> str:
    """Return a repository's web URL, or "" if it has none. Git hosts use the same path for HTTPS as for SSH."""
    if found := _HTTP.match(url):
        return (found[1] + found[2]).removesuffix(".git")
    if found := _SSH.fullmatch(url):
        return f"https://{'/'.join(filter(None, found.groups()))}".removesuffix(".git")
    return ""


async def read_storage(session: Session) -> Storage:
    """Poll the state. Raises AioRpcError."""
    homes = await session.volume_copies.ListHomes(ListHomesRequest(), timeout=_CALL_SECONDS)
    statuses = await session.backups.ListBackupStatuses(Empty(), timeout=_CALL_SECONDS)
    targets = await session.backups.ListBackupTargets(Empty(), timeout=_CALL_SECONDS)
    return Storage(list(homes.homes), list(statuses.statuses), list(targets.targets), await followed(session))
