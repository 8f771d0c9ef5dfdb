"""Restores a volume from a backup, or promotes a volume's copy. A confirmation page names the data to replace."""

from collections.abc import Awaitable, Callable, Mapping
from typing import Any

import grpc
from aiohttp import web

from flota.client.errors import ClientError
from flota.dashboard.rendering.actions import JOBS, Job, done, field_of
from flota.dashboard.rendering.pages import CLUSTER, browser_session_of, require, session_of, show
from flota.dashboard.rendering.uses import Uses
from flota.dashboard.volumes.volumes import RECOVERY_JOB, find_backups, location_of
from flota.specs.messages.command_lines import shell_words
from flota.v1.backups_pb2 import RestoreVolumeRequest
from flota.v1.volume_copies_pb2 import PromoteVolumeRequest, PromoteVolumeResponse

routes = web.RouteTableDef()

_RESTORE = "/resources/backups/{id}/restore/{snapshot}"
_PROMOTE = "/resources/volumes/{name}/promote"


def _require_admin(request: web.Request) -> None:
    require(request, browser_session_of(request).rights.admin, "restore or promote a volume")


async def _start(
    request: web.Request, name: str, text: str, work: Callable[[Job], Awaitable[None]]
) -> web.StreamResponse:
    """Start a recovery job and redirect to the volumes page, which shows the outcome.

    Raises ClientError if the volume already has a running job, which a new job would cancel, or if it is refused.
    """
    jobs, key = request.app[JOBS], f"{RECOVERY_JOB}{name}"
    if (job := jobs.of(key)) is not None and job.running:
        raise ClientError(f"nothing was changed: volume {name} is being restored or promoted already")
    job = jobs.start(key, work, request.app[CLUSTER].touch)
    job.say(text)
    await job.raise_refusal()
    return await done(request, text, "/resources/volumes")


@routes.get(_RESTORE)
async def offer_restore(request: web.Request) -> web.StreamResponse:
    """Show the two ways to restore a backup: into a new volume, or in place."""
    _require_admin(request)
    status = find_backups(request)

    async def make() -> Mapping[str, Any]:
        listed = (await session_of(request).backups.ListBackups(location_of(status))).snapshots
        snapshot = next((one for one in listed if one.id == request.match_info["snapshot"]), None)
        if snapshot is None or not status.volume:
            raise web.HTTPNotFound(text="There is no such backup of a volume.")
        names = [status.volume, *snapshot.other_volumes]
        uses = await Uses(request, "volumes").of(names)
        users = {use.name for found in uses.values() for use in found}
        return {"status": status, "snapshot": snapshot, "names": names, "users": sorted(users)}

    return await show(request, "restore.html", make, live=False)


@routes.post(_RESTORE)
async def restore(request: web.Request) -> web.StreamResponse:
    """Restore a backup into a new volume, or in place (optionally with all volumes that were backed up together).

    To restore in place, the user must type the volume's name.
    """
    _require_admin(request)
    status, name, session = find_backups(request), await field_of(request, "name"), session_of(request)
    in_place = bool(await field_of(request, "in_place"))
    if in_place and name != status.volume:
        raise ClientError(f"nothing was restored: type {status.volume} to replace its data")
    call = RestoreVolumeRequest(
        location=location_of(status),
        snapshot_id=request.match_info["snapshot"],
        name=name,
        in_place=in_place,
        whole_set=in_place and bool(await field_of(request, "whole_set")),
    )

    async def work(job: Job) -> None:
        try:
            answer = await session.backups.RestoreVolume(call)
        except grpc.aio.AioRpcError as error:
            if not in_place or error.code() != grpc.StatusCode.UNAVAILABLE:
                raise
            raise ClientError(
                f"the outcome is unknown: {error.details()}\nIf the download was complete, the managers finish the "
                f"restore, and a new volume {name}.replaced-… appears below. Otherwise, restore the backup again."
            ) from None
        for restored in (name, *sorted(answer.others)):
            job.say(f"Volume {restored} is restored on {answer.hostname}")
        for restored, kept in sorted(answer.kept.items()):
            job.say(f"The former data of {restored} is in volume {kept}")
        if answer.kept:
            job.say(f"To undo this, run: flota volume backup restore --undo {shell_words(min(answer.kept.values()))}")
        if left := [other for other in answer.snapshot.other_volumes if other not in answer.others]:
            job.warn(f"This backup is consistent only with those of {', '.join(left)} that were taken with it")
        if answer.service_ids:
            job.say("The tasks that use it are starting again: their services' pages show whether they run")

    return await _start(request, status.volume, f"Restoring backup {call.snapshot_id[:8]} of {status.volume}", work)


async def _promotion(request: web.Request) -> tuple[PromoteVolumeResponse, str]:
    """Return the result of a dry-run promotion, and a string that identifies that result."""
    _require_admin(request)
    call = PromoteVolumeRequest(name=request.match_info["name"], dry_run=True)
    plan = await session_of(request).volume_copies.PromoteVolume(call)
    return plan, " ".join(map(str, (*plan.names, plan.copy.node_id, plan.copy.epoch, plan.copy.serial)))


def is_same_or_later(current: str, shown: str) -> bool:
    """Whether a result of `_promotion` has the copy that was shown. Beside a failed system disk, it is still synced."""
    copy, _, serial = current.rpartition(" ")
    shown_copy, _, shown_serial = shown.rpartition(" ")
    # This orders decimal numbers without parsing the form's text.
    return copy == shown_copy and (len(serial), serial) >= (len(shown_serial), shown_serial)


@routes.get(_PROMOTE)
async def offer_promotion(request: web.Request) -> web.StreamResponse:
    """Show the copy that a promotion would use."""

    async def make() -> Mapping[str, Any]:
        plan, shown = await _promotion(request)
        return {"plan": plan, "shown": shown}

    return await show(request, "promote.html", make, live=False)


@routes.post(_PROMOTE)
async def promote(request: web.Request) -> web.StreamResponse:
    """Promote the copy that the page has shown."""
    (plan, shown), name, session = await _promotion(request), request.match_info["name"], session_of(request)
    if not is_same_or_later(shown, await field_of(request, "shown")):
        raise ClientError(f"nothing was promoted: the copies of {name} have changed since the page was shown")

    async def work(job: Job) -> None:
        answer = await session.volume_copies.PromoteVolume(PromoteVolumeRequest(name=name, node_id=plan.copy.node_id))
        job.say(f"The copy on {answer.copy.hostname} is now the home of {', '.join(answer.names)}")
        if answer.writer_may_run:
            job.warn(f"The task on {answer.former_hostname} has no lease, and may run until that node returns")

    return await _start(request, name, f"Promoting the copy of {name} on {plan.copy.hostname}", work)
