"""Reads the release of a stack, and promotes or aborts it."""

from __future__ import annotations

from typing import TYPE_CHECKING

from flota.client.compat.calls import unless_unimplemented
from flota.client.errors import Refused
from flota.client.stacks.progress import RunWatcher
from flota.v1 import features
from flota.v1.control_pb2 import GetClusterRequest
from flota.v1.stack_pb2 import DecideReleaseRequest, GetStackRequest, GetStackResponse, Release

if TYPE_CHECKING:
    from flota.client.session import Session
    from flota.client.stacks.reporting import Reporter


async def release_of(session: Session, name: str) -> Release:
    """The newest release of a stack; empty if the managers know none."""
    call = session.control.GetStack(GetStackRequest(name=name))
    return (await unless_unimplemented(call, GetStackResponse())).release


async def check_supported(session: Session, what: str) -> None:
    """Raise Refused if an older manager could become the leader. Such a leader would ignore the option `what`."""
    cluster = (await session.control.GetCluster(GetClusterRequest())).cluster
    if not features.supports(cluster, features.ORDERED_RELEASES):
        raise Refused(features.refusal(cluster, features.ORDERED_RELEASES, what))


async def decide(session: Session, name: str, reporter: Reporter, *, aborts: bool, detach: bool = False) -> None:
    """Promote or abort the release, and wait for the result unless detached. Raises the same errors as a deploy."""
    answer = await session.control.DecideRelease(DecideReleaseRequest(name=name, abort=aborts))
    reporter.accepted = True
    if not detach:
        await RunWatcher(session, answer.run_id, reporter, answer.known_events, wants_rollback=aborts).run()
