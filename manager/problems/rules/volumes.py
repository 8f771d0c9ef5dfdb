"""Problems of volumes: copies, moves and backups."""

from dataclasses import replace

from flota.integrations.restic.snapshots import unreadable_text
from flota.manager.homes.placement.homes import awaited_copies
from flota.manager.homes.placement.image_volumes import holder_of, kept_at
from flota.manager.homes.placement.lost_volumes import of_copies
from flota.manager.problems.model import (
    ADVICE,
    CRITICAL,
    SWARM,
    WARNING,
    AsyncFindings,
    Code,
    Findings,
    Subject,
    View,
    each,
    each_service,
    utc,
    whole_swarm,
)
from flota.manager.problems.rules.stalls import STALL_TIMEOUT
from flota.manager.volumes.backups.verification import open_failure
from flota.manager.volumes.copies.plan import is_wanted_copied
from flota.specs.messages.command_lines import shell_words
from flota.specs.messages.diagnostics import Wording, offer, read_field
from flota.specs.nodes.node_names import node_name
from flota.specs.rollout.lifecycle import runs_or_will_run
from flota.specs.rules.mounts import TEMPLATE
from flota.specs.syntax.pairs import join_fields
from flota.specs.volumes import backup_status
from flota.specs.volumes.backup_rules import are_one_set
from flota.specs.volumes.backup_syntax import DEFAULT_SWARM_BACKUP
from flota.specs.volumes.claims import Kind, claims_of, volume_kind
from flota.specs.volumes.copies import is_copied
from flota.specs.volumes.image_volumes import mount_at
from flota.specs.volumes.implicit import implicit_mounts
from flota.specs.volumes.shipped_files import READ_ONLY, lasting_writes, may_offer_cache, shipped_at
from flota.specs.volumes.volume_moves import is_unfinished
from flota.specs.volumes.writers import written_alone
from flota.specs.volumes.written_folders import folder_remedies, listed
from flota.v1.backups_pb2 import BackupStatus
from flota.v1.objects_pb2 import Service, Task, VolumeHome, VolumeMove
from flota.v1.types_pb2 import Mount

COPIES_BEHIND = Code(
    "volume-copies-behind",
    "copies",
    WARNING,
    meaning="A volume has fewer copies than its mount asks for, or they are too old. The loss of its node would cost "
    "more writes than planned.",
    remedy="Copies go only to nodes on which the service may run, so check its constraints.",
    short_id=True,
)
ONLY_COPY_LEFT = Code(
    "volume-only-copy-left",
    "copies",
    WARNING,
    meaning="A task waits because its volume is gone, but a node has a copy of it.",
    remedy="Promote the copy, or start empty with `flota volume create --node NODE VOLUME`.",
)
MOVE_FAILED = Code(
    "volume-move-failed",
    "copies",
    WARNING,
    meaning="A volume has to leave its node because of a drain or a constraint, and the move has failed or made no "
    "progress. The managers keep trying.",
    remedy="Make a node available that can take the service. Do not remove the volume's node before it has moved.",
)
BACKUP_FAILED = Code(
    "backup-failed",
    "backup",
    CRITICAL,
    meaning="The last backup of a volume or of the swarm has failed, or its repository is not at the target. It is "
    "only a warning if the failed backup was the extra one after a change of the swarm, or if the swarm's default "
    "backup plan has never succeeded.",
    short_id=True,
)
BACKUP_DAMAGED = Code(
    "backup-damaged",
    "backup",
    CRITICAL,
    meaning="A repository has failed its check. Later backups reuse the repository's data, so they may be damaged "
    "too. No retention is applied until a check of all data passes.",
    remedy="Repair the repository with restic, or move it away. Then run the printed command.",
    short_id=True,
)
BACKUP_UNREADABLE = Code(
    "backup-unreadable",
    "backup",
    WARNING,
    meaning="A target has a backup that restic cannot read. That backup may be the newest, so a restore or a recovery "
    "asks which backup to use. New backups are made, but the repository is not checked, and no backup expires.",
    remedy="Make a backup. If the problem stays, remove the unreadable backup with the printed command.",
)
BACKUP_NOT_EXPIRED = Code(
    "backup-not-expired",
    "backup",
    ADVICE,
    meaning="A target accepts backups, but refuses to delete those that have expired, as an append-only bucket does. "
    "The backups are good, and the target keeps growing.",
    remedy="If that is intended, [remove old backups with another key](backups.md#append-only-and-full-targets), and "
    "acknowledge this advice. Otherwise allow the target's key to delete.",
)
BACKUP_TEST_FAILED = Code(
    "backup-restore-failed",
    "backup",
    CRITICAL,
    meaning="The last restore test of a volume's backup has failed, or no node could run it. The backups may be "
    "unusable.",
    remedy="Make a new backup if the data was at fault, and [pass a test](backups.md#test-results).",
)
COPY_TEST_FAILED = Code(
    "volume-copy-test-failed",
    "copies",
    WARNING,
    meaning="The last restore test of a volume's copy has failed. The service may fail to start on that copy. Only a "
    "test that passes clears the problem.",
)
BACKUP_SHRUNK = Code(
    "backup-shrunk",
    "backup",
    WARNING,
    meaning="Scheduled backups have become empty, or ten times smaller. The volume may have lost its data. "
    "Retention keeps the earlier backups while the problem lasts.",
    remedy="Restore an earlier backup if the data is lost. If the size is right, run the printed command.",
)
BACKUP_APART = Code(
    "backup-volumes-apart",
    "backup",
    ADVICE,
    meaning="The volumes of a task are not backed up as one [set](backups.md#consistency). A database that spans them "
    "cannot be restored from such backups.",
)
BACKUP_OVERDUE = Code(
    "backup-overdue",
    "backup",
    CRITICAL,
    meaning="A scheduled backup was not made in time.",
    short_id=True,
)
BACKUP_WARNING = Code(
    "backup-warning",
    "backup",
    ADVICE,
    meaning="The last backup has a warning, for example because it is empty or files changed while they were read. "
    "The next backup without a warning clears the problem.",
)
SWARM_BACKUP_MISSING = Code(
    "swarm-backup-missing",
    "backup",
    WARNING,
    meaning="Volumes are backed up, but no target has a backup of the swarm's own state, or a plan for one. "
    "`flota recover` needs that backup.",
)
UNPROTECTED = Code(
    "volume-unprotected",
    "copies",
    ADVICE,
    meaning="A service writes to a local volume that has neither a copy nor a scheduled backup. Its data is lost with "
    "the disk of one node.",
    remedy="Add `copies=2` to the mount, or [schedule a backup](../guides/backups.md).",
)
# What a user must do before another backup can succeed.
_BEFORE_BACKUP = {
    BACKUP_FAILED: "remove the cause",
    BACKUP_DAMAGED: "repair the repository with restic or move it away",
    BACKUP_OVERDUE: "check that the node is up and that no backup hangs",
}


@whole_swarm("volume_home", every=300)
async def copies_and_moves(view: View) -> AsyncFindings:
    async for home in each(view.store.volume_homes):
        if home.copy_trouble:
            text: Wording = f"the copies of volume {home.name} are behind: " + read_field(home, "copy_trouble")
            yield COPIES_BEHIND.problem(
                volume_subject(view, home), text, f"flota volume inspect {shell_words(home.name)}"
            )
        if home.copy_test.error and home.copies and is_wanted_copied(home, view.store):
            text = f"the restore test of the copy of volume {home.name} failed: {home.copy_test.error}"
            yield COPY_TEST_FAILED.problem(
                volume_subject(view, home), text, f"flota volume verify {shell_words(home.name)}"
            )
        move = home.move
        if move.cause and move.phase == VolumeMove.PHASE_FAILED:
            text = f"volume {home.name} cannot leave {home.hostname}: " + read_field(move, "error")
            show = (
                f"service explain {shell_words(home.writers[-1])}"
                if home.writers
                else f"volume inspect {shell_words(home.name)}"
            )
            yield MOVE_FAILED.problem(
                volume_subject(view, home), text, offer(f"flota {show}") + "; make a node available that can take it"
            )
        elif move.failures and is_unfinished(move):
            yield MOVE_FAILED.undecided(volume_subject(view, home))


@whole_swarm(every=0)
async def stalled_moves(view: View) -> AsyncFindings:
    """Report moves without progress. A move whose tasks still run has no timeout, because waiting is harmless."""
    stalled = {id: last for id, last in view.facts.move_progress().items() if view.now - last > STALL_TIMEOUT}
    async for home in each(view.store.volume_homes if stalled else ()):
        if (last := stalled.get(home.move.id)) is not None:
            text = f"the move of volume {home.name} from {home.hostname} has made no progress since {utc(last)}"
            fix = f"on {home.hostname}: flota doctor"
            yield MOVE_FAILED.problem(volume_subject(view, home), text, fix, part="stalled")


@each_service
def forgotten_copies(view: View, service: Service) -> Findings:
    if not service.spec.task.container.mounts:
        return
    waiting = (
        task for task in view.store.tasks.by("service", service.id) if not task.node_id and runs_or_will_run(task)
    )
    awaited = {name: nodes for task in waiting for name, _, nodes in awaited_copies(task, view.store)}
    for name, nodes in sorted(awaited.items()):
        where = " and ".join(sorted(map(node_name, nodes)))
        text = (
            f"service {service.spec.annotations.name} waits for volume {name}, of which only a copy on {where} is left"
        )
        wait = of_copies(name, nodes)
        promotions = replace(wait, remedies=wait.remedies[:-1])
        yield ONLY_COPY_LEFT.problem(service, text, promotions.fix, part=name)


def volume_subject(view: View, home: VolumeHome) -> Subject:
    """Return the subject of a volume's problems."""
    writer = view.store.services.by_name(home.writers[-1]) if home.writers else None
    return Subject("volume", home.name, home.id, Subject.of(writer).stack if writer is not None else "")


@whole_swarm("backup_status")
async def backups(view: View) -> AsyncFindings:
    async for status in each(view.store.backup_statuses):
        if not (status.error or status.overdue or status.warning):
            continue
        subject = _backup_subject(view, status)
        command = "flota volume backup create" if status.volume else "flota backup create"
        options = shell_words("--to", status.target, *filter(None, [status.volume]))
        fix = offer(f"{command} {options}")
        warning = f"the backup of {backup_status.subject(status)}: {status.warning}"
        if text := backup_status.problem(status):
            code = BACKUP_DAMAGED if status.damage else BACKUP_FAILED if status.error else BACKUP_OVERDUE
            if status.damage:
                fix = offer(f"{command} --new-repository {options}")
            is_extra = status.failed_after_change or (status.by_default and not status.HasField("last"))
            severity = WARNING if code is BACKUP_FAILED and is_extra else code.severity
            yield code.problem(subject, text, f"{_BEFORE_BACKUP[code]}, then: " + fix, severity=severity)
        elif status.HasField("before_shrinking"):
            yield BACKUP_SHRUNK.problem(subject, warning, "check the data; if the size is right: " + fix)
        else:
            yield BACKUP_WARNING.problem(subject, warning, "flota volume backup ls")


@whole_swarm("backup_status")
async def unreadable_backups(view: View) -> AsyncFindings:
    async for status in each(view.store.backup_statuses):
        if status.unreadable:
            node = view.store.nodes.get(status.only_node_id)
            place = ["--node", node_name(node)] if node is not None else []
            command = "flota volume backup rm" if status.volume else "flota backup rm"
            names = filter(None, [status.volume, *(one.id[:8] for one in status.unreadable)])
            fix = offer(f"{command} {shell_words('--from', status.target, *place, *names)}")
            text = f"the backups of {backup_status.subject(status)}: {unreadable_text(status.unreadable)}"
            yield BACKUP_UNREADABLE.problem(_backup_subject(view, status), text, "if it stays unreadable: " + fix)


@whole_swarm("backup_status")
def unexpired_backups(view: View) -> Findings:
    """Report each target once, however many volumes it has."""
    for target in sorted({one.target for one in view.store.backup_statuses if one.expiry_refused and one.schedule}):
        text = f"old backups at {target} cannot expire, because the target refuses deletions"
        fix = "flota backup target ls; allow its key to delete, or remove old backups with another key"
        yield BACKUP_NOT_EXPIRED.problem(SWARM, text, fix, part=target)


def _backup_subject(view: View, status: BackupStatus) -> Subject:
    owner = Subject.of(view.store.services.by_name(status.service) or Service())
    kind = "volume" if status.volume else "swarm"
    return Subject(kind, status.volume or kind, status.id, owner.stack, owner.muted)


@whole_swarm("backup_status", "backup_target")
def swarm_backup(view: View) -> Findings:
    store = view.store
    if any(target.swarm.schedule for target in store.backup_targets):
        return
    saved = [one for one in store.backup_statuses if one.HasField("last") or (one.volume and one.schedule)]
    # A recovered swarm has a backup even if no status shows one: its first backup contains no record of itself.
    recovered_from = store.backup_targets.by_name(store.cluster.recovery.target) if store.cluster else None
    if saved and all(one.volume for one in saved) and recovered_from is None:
        text = "the swarm has backups of volumes but no backup of its own, which `flota recover` needs"
        fix = (
            f"flota backup target update --swarm-backup {DEFAULT_SWARM_BACKUP} "
            f"{shell_words(min(one.target for one in saved))}"
        )
        yield SWARM_BACKUP_MISSING.problem(SWARM, text, fix)


@whole_swarm("backup_status", "service")
async def restore_tests(view: View) -> AsyncFindings:
    async for status in each(view.store.backup_statuses):
        # Skip removed services, because no later restore test could clear the problem.
        if status.restore_test.error and (service := view.store.services.by_name(status.service)) is not None:
            owner, node = Subject.of(service), view.store.nodes.get(status.only_node_id)
            text = (
                f"the restore test of volume {status.volume} from {status.target} failed: {status.restore_test.error}"
            )
            place = f" --node {shell_words(node_name(node))}" if node is not None else ""
            failure = open_failure(status)
            options = (
                "--from "
                f"{shell_words(status.target)}{place}{' --command COMMAND' if failure and failure.custom else ''}"
            )
            fix = f"remove the cause, then: flota volume backup verify {options} {shell_words(status.volume)}"
            subject = Subject("volume", status.volume, status.id, owner.stack, owner.muted)
            yield BACKUP_TEST_FAILED.problem(subject, text, fix)


@each_service
def volumes_backed_up_apart(view: View, service: Service) -> Findings:
    plans = [plan for plan in service.spec.backups if not plan.live]
    sets = [{one.path for one in plans if are_one_set(one, plan)} for plan in plans]
    paths = {plan.path for plan in plans}
    if plans and len(claims_of(service.spec).volumes.mounts) > 1 and paths not in sets:
        name = service.spec.annotations.name
        text = f"the volumes at {' and '.join(sorted(paths))} of service {name} are not backed up at one point in time"
        fix = (
            f"flota service inspect --pretty {shell_words(name)}; give the plans the same target, "
            "schedule and time zone"
        )
        yield BACKUP_APART.problem(service, text, fix)


@each_service
def unprotected_volumes(view: View, service: Service) -> Findings:
    if not service.spec.task.container.mounts:
        return
    name = service.spec.annotations.name
    # A plan without a path is for the service's only named volume.
    saved = {plan.path for plan in service.spec.backups if plan.schedule}
    for mount in written_alone(service.spec).mounts:
        if _is_local(mount) and not is_copied(mount) and saved.isdisjoint(("", mount.target)):
            volume = TEMPLATE.sub(lambda found: name if found[1] == "Service.Name" else "*", mount.source)
            text = f"volume {volume} of service {name} has neither a copy nor a backup"
            plan = join_fields([f"path={mount.target}", "to=TARGET", "schedule=@daily"])
            fix = f"flota service update --backup-add {shell_words(plan, name)}"
            yield UNPROTECTED.problem(service, text, fix, part=mount.target)


@each_service
def unprotected_implicit_volumes(view: View, service: Service) -> Findings:
    name, mounts = service.spec.annotations.name, service.spec.task.container.mounts
    for mount in implicit_mounts(service):
        if not is_copied(mount) and mount_at(mount.target, mounts) is None:
            text = f"implicit volume {mount.source} of service {name} has neither a copy nor a backup"
            kept = kept_at(holder_of(service, view.store) or Task(), mount.target)
            fix = _as_data_or_cache(service, mount.target)
            if kept.written_folders and not kept.has_other_writes:
                fix = f"it has files in {listed(kept.written_folders)}: {folder_remedies(kept.written_folders)}"
            yield UNPROTECTED.problem(service, text, fix, part=mount.target)


def _as_data_or_cache(service: Service, path: str) -> Wording:
    spec = service.spec
    if shipped_at(path, spec.task.container.mounts) is not None:
        as_data, as_disposable = lasting_writes(path), READ_ONLY
    else:
        as_data = f"mount a named volume at {path}, which receives the files"
        as_disposable = f"mount an unnamed volume there (volumes: [{path}])"
    if not may_offer_cache(spec):
        return f"for data, {as_data}; for disposable files, {as_disposable}"
    command = offer(f"flota service update --lost-after 15s {shell_words(spec.annotations.name)}")
    return f"for data, {as_data}; for a cache, which may start empty on another node: " + command


def _is_local(mount: Mount) -> bool:
    options = mount.volume_driver.options
    return not options.get("device") or volume_kind(options) is Kind.DEVICE
