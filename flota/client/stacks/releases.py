"""Reads the release of a stack, and promotes or aborts it."""

from __future__ import annotations

from typing import TYPE_CHECKING

from flota.client.stacks.progress import RunWatcher
from flota.v1.stack_pb2 import DecideReleaseRequest, GetStackRequest, Release

if TYPE_CHECKING:
    from flota.client.session import Session
    from flota.client.stacks.reporting import Reporter


async def release_of(session: Session, name: str) -> Release:
    """The newest release of a stack; empty if the managers know none."""
    return (await session.control.GetStack(GetStackRequest(name=name))).release


async def decide(session: Session, name: str, reporter: Reporter, *, aborts: bool, detach: bool = False) -> None:
    """Promote or abort the release, and wait for the result unless detached. Raises the same errors as a deploy."""
    answer = await session.control.DecideRelease(DecideReleaseRequest(name=name, abort=aborts))
    reporter.accepted = True
    if not detach:
        await RunWatcher(session, answer.run_id, reporter, answer.known_events, wants_rollback=aborts).run()
