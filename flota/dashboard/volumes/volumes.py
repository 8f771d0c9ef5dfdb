"""The pages for volumes (with their home nodes, copies and moves), backups and backup targets."""

from collections import defaultdict
from collections.abc import Mapping, Sequence
from typing import Any, NamedTuple

from aiohttp import web

from flota.client.text.formatting import natural, seconds_of
from flota.dashboard.rendering.actions import JOBS, Job, done
from flota.dashboard.rendering.charts import size
from flota.dashboard.rendering.listing import Listing, Status
from flota.dashboard.rendering.pages import CLUSTER, browser_session_of, session_of, show
from flota.dashboard.rendering.problems import problems_of
from flota.dashboard.rendering.uses import Uses
from flota.dashboard.resources.resources import tabs
from flota.dashboard.state.cluster import Watched
from flota.dashboard.state.tones import status_with, tone_of
from flota.dashboard.volumes.backup_plans import Holder, holders_of, may_plan
from flota.dashboard.volumes.volume_sizes import SIZES
from flota.specs.messages.command_lines import shell_words
from flota.specs.messages.diagnostics import Wording, read_field
from flota.specs.volumes.backup_status import remark, state, subject, time_taken
from flota.stacks.translation.names import NAMESPACE
from flota.v1.backups_pb2 import BackupLocation, BackUpRequest, BackupStatus
from flota.v1.objects_pb2 import VolumeHome, VolumeMove
from flota.v1.types_pb2 import NodeState, Volume

routes = web.RouteTableDef()

_BACKUP_TONES = {"ok": "ok", "planned": "off"}
_MOVING = (VolumeMove.PHASE_COPYING, VolumeMove.PHASE_STOPPING)
_SHOWN_SNAPSHOTS = 200
# The job key of a restore or promotion is this prefix followed by the volume's name.
RECOVERY_JOB = "volume recovery "
_SHOWN_JOBS = 3


class BackupRow(NamedTuple):
    """The backups of one volume to one target."""

    status: BackupStatus
    # The stack whose output the remark may quote.
    stack: str
    node: str
    tone: str
    words: str

    @property
    def remark(self) -> str:
        return remark(self.status)

    @property
    def restore_time(self) -> str:
        return time_taken(self.status.restore_test)


class VolumeRow(NamedTuple):
    """A volume on one node. `copies` holds the hostname and snapshot time of each copy."""

    name: str
    stack: str
    node: str
    is_home: bool
    tone: str
    words: str
    note: Wording
    copies: list[tuple[str, float]]
    backups: list[BackupRow]
    # Whether another node is the volume's home, so that no task mounts this directory.
    is_stray: bool
    node_id: str
    # True if the volume's node is down or removed, and the volume has a copy.
    can_promote: bool
    # The services that use the volume. None unless the leader has answered.
    users: list[str] | None = None
    holders: Sequence[Holder] = ()

    @property
    def lacks_plan(self) -> bool:
        """Whether the volume is known to have no backup plan."""
        return self.users is not None and not self.is_stray and not any(holder.plans for holder in self.holders)


@routes.get("/resources/volumes")
async def volumes(request: web.Request) -> web.StreamResponse:
    """All volumes of all nodes."""
    cluster, sizes, rights = request.app[CLUSTER], request.app[SIZES], browser_session_of(request).rights
    uses = Uses(request, "volumes")

    async def make() -> Mapping[str, Any]:
        # As with `flota system df`, viewers get no sizes.
        if rights.operate:
            sizes.refresh()
        listing = Listing(
            request.query,
            await rows_with_users(cluster, uses),
            {
                "Name": lambda volume: volume.name,
                "State": lambda volume: Status(volume.tone, volume.words),
                "Node": lambda volume: volume.node,
                "Used by": lambda volume: " ".join(volume.users or ()),
                "Stack": lambda volume: volume.stack,
            },
        )
        return {
            "kind": "volumes",
            "kinds": tabs(cluster),
            "listing": listing,
            "problems": problems_of(request, "volume"),
            "may_plan": lambda volume: may_plan(rights, volume.holders),
            "size_of": sizes.of if rights.operate else None,
            "jobs": request.app[JOBS].with_prefix(RECOVERY_JOB)[:_SHOWN_JOBS] if rights.admin else [],
        }

    return await show(request, "volumes.html", make)


@routes.get("/resources/backups")
async def backups(request: web.Request) -> web.StreamResponse:
    """Show the status of all backups, and the backup targets."""
    cluster = request.app[CLUSTER]

    async def make() -> Mapping[str, Any]:
        listing = Listing(
            request.query,
            [_backup_row(status, cluster) for status in cluster.storage.backups],
            {
                "Volume": lambda row: row.status.volume or "The swarm",
                "State": lambda row: Status(row.tone, row.words),
                "Target": lambda row: row.status.target,
                "Last success": lambda row: row.status.last.time.seconds,
                "Size": lambda row: row.status.last.size_bytes,
            },
        )
        # An operator may back up the volumes of the stacks that they may change.
        rights, stacks = browser_session_of(request).rights, {row.name: row.stack for row in volume_rows(cluster)}
        own = {name for name, stack in stacks.items() if rights.change(stack)}
        shown = {"listing": listing, "targets": cluster.storage.targets, "own": own}
        return {"kind": "backups", "kinds": tabs(cluster), "problems": problems_of(request, "backup"), **shown}

    return await show(request, "backups.html", make)


@routes.get("/resources/backups/{id}")
async def snapshots(request: web.Request) -> web.StreamResponse:
    """The backups of one volume at the target, newest first. Not live, because each call opens the repository."""
    status = find_backups(request)

    async def make() -> Mapping[str, Any]:
        found = (await session_of(request).backups.ListBackups(location_of(status))).snapshots
        return {"status": status, "snapshots": found[::-1][:_SHOWN_SNAPSHOTS], "count": len(found)}

    return await show(request, "snapshots.html", make, live=False)


@routes.post("/resources/backups/{id}")
async def back_up(request: web.Request) -> web.StreamResponse:
    """Start a backup. The backup's table row shows the outcome."""
    status, session, jobs = find_backups(request), session_of(request), request.app[JOBS]
    key = f"backup {status.id}"
    if status.running or ((job := jobs.of(key)) is not None and job.running):
        return await done(request, f"A backup of {subject(status)} is running already")

    async def work(job: Job) -> None:
        await session.backups.BackUp(BackUpRequest(location=location_of(status)))

    # A refusal (of a viewer, for example) arrives at once and is not recorded in the backup status.
    await jobs.start(key, work, request.app[CLUSTER].touch).raise_refusal()
    return await done(request, f"The backup of {subject(status)} has begun")


def find_backups(request: web.Request) -> BackupStatus:
    """Return the backup status whose id is in the URL. Raises HTTPNotFound."""
    for status in request.app[CLUSTER].storage.backups:
        if status.id == request.match_info["id"]:
            return status
    raise web.HTTPNotFound(text="There is no such backup.")


def location_of(status: BackupStatus) -> BackupLocation:
    return BackupLocation(target=status.target, volume=status.volume, node_id=status.only_node_id)


def _hostname(node_id: str, cluster: Watched) -> str:
    node = cluster.tables.nodes.get(node_id)
    return (node.description.hostname if node is not None else "") or node_id[:12]


def _backup_row(status: BackupStatus, cluster: Watched) -> BackupRow:
    words = "running" if status.running else state(status)
    problems = (problem for problem in cluster.problems if problem.topic == "backup" and status.id in problem.id)
    tone = tone_of(problems, _BACKUP_TONES.get(words, "busy"))
    owners = (one.spec.annotations for one in cluster.tables.services.values()) if remark(status) else ()
    stack = next((one.labels.get(NAMESPACE, "") for one in owners if one.name == status.service), "")
    return BackupRow(status, stack, _hostname(status.only_node_id, cluster), tone, words)


def volume_rows(cluster: Watched) -> list[VolumeRow]:
    """Return the volume rows, sorted by name.

    Copies are listed in their volume's row. A volume keeps its row even if its home node was removed.
    """
    statuses: defaultdict[str, list[BackupStatus]] = defaultdict(list)
    for status in cluster.storage.backups:
        statuses[status.volume].append(status)
    homes = {(home.name, home.node_id): home for home in cluster.storage.homes}
    with_home = {name for name, _ in homes}
    problems = defaultdict(list)
    for problem in cluster.problems:
        problems[problem.kind, problem.name].append(problem)
    rows = []
    for (name, node_id), volume in _placed(cluster).items():
        home = homes.get((name, node_id))
        is_stray = home is None and name in with_home
        tone, words, note = ("off", "not the home", "") if is_stray else _condition(node_id, home, volume, cluster)
        if not is_stray:
            of_node = problems["node", _hostname(node_id, cluster)] if _is_lost(node_id, cluster) else []
            tone, words = status_with([*problems["volume", name], *of_node], tone, words)
        own = [one for one in statuses[name] if one.only_node_id == node_id or not (one.only_node_id or is_stray)]
        rows.append(
            VolumeRow(
                name,
                volume.labels.get(NAMESPACE, ""),
                home.hostname if home is not None else _hostname(node_id, cluster),
                home is not None,
                tone,
                words,
                note,
                [(copy.hostname, seconds_of(copy.taken_at)) for copy in home.copies] if home is not None else [],
                [_backup_row(status, cluster) for status in own],
                is_stray,
                node_id,
                home is not None and bool(home.copies) and _is_lost(node_id, cluster),
            )
        )
    return sorted(rows, key=lambda row: (natural(row.name), not row.is_home, natural(row.node)))


async def rows_with_users(cluster: Watched, uses: Uses) -> list[VolumeRow]:
    """Return `volume_rows` with the services that the leader names."""
    rows = volume_rows(cluster)
    known = await uses.of([row.name for row in rows])
    users = {name: [use.name for use in found] for name, found in known.items()}
    specs = {service.spec.annotations.name: service.spec for service in cluster.tables.services.values()}

    def completed(row: VolumeRow) -> VolumeRow:
        names = [] if row.is_stray else users.get(row.name)
        holders = holders_of(row.name, [specs[name] for name in names or () if name in specs])
        return row._replace(users=names, holders=holders)

    return list(map(completed, rows))


def _placed(cluster: Watched) -> dict[tuple[str, str], Volume]:
    nodes = cluster.tables.nodes
    placed = {(volume.name, node.id): volume for node in nodes.values() for volume in node.description.volumes}
    for home in cluster.storage.homes:
        if home.node_id not in nodes:
            placed[home.name, home.node_id] = Volume()
        receivers = [home.move.target_id] if home.move.phase in _MOVING else []
        for node_id in (*receivers, *(copy.node_id for copy in home.copies)):
            placed.pop((f"{home.name}.copy", node_id), None)
    return placed


def _is_lost(node_id: str, cluster: Watched) -> bool:
    node = cluster.tables.nodes.get(node_id)
    return node is None or node.status.state == NodeState.NODE_STATE_DOWN


def _condition(node_id: str, home: VolumeHome | None, volume: Volume, cluster: Watched) -> tuple[str, str, Wording]:
    """Return the volume's status colour, status text and a longer note, before problems are applied."""
    node = cluster.tables.nodes.get(node_id)
    if _is_lost(node_id, cluster):
        advice = (
            f"To continue from a copy: flota volume promote {shell_words(home.name)}"
            if home is not None and home.copies
            else ""
        )
        return "busy", "node removed" if node is None else "node down", advice
    if volume.trouble:
        return "busy", "unusable", volume.trouble
    if home is None:
        return "ok", "ready", "" if volume.options.get("type") == "none" else volume.options.get("type", "")
    move, target = home.move, _hostname(home.move.target_id, cluster)
    if move.phase in _MOVING:
        step = "copying while its tasks run" if move.phase == VolumeMove.PHASE_COPYING else "copying the rest"
        return "busy", f"moving to {target}", f"{size(move.size_bytes)}, {step}"
    if home.copy_trouble:
        return "busy", "copy behind", read_field(home, "copy_trouble")
    if move.phase == VolumeMove.PHASE_FAILED and move.source_id == node_id:
        return "busy", "move failed", read_field(move, "error") if move.error else ""
    has_moved = move.phase in (VolumeMove.PHASE_ARRIVED, VolumeMove.PHASE_DONE) and move.target_id == node_id
    return "ok", "ready", f"moved from {_hostname(move.source_id, cluster)}" if has_moved else ""
