"""Rows for volumes and backups."""

import re
import shutil

from tests.cluster.backups.servers import target
from tests.cluster.problems.frame import IN_PROCESS, row
from tests.cluster.swarm import LabSwarm
from tests.cluster.waiting import wait_until

ON_W1 = ("--constraint", "node.hostname==w1")


def new_target(scene, name):
    (folder := scene.folder / name).mkdir()
    target(scene.nodes["m1"], name, str(folder))
    return folder


@row(
    "volume-copies-behind",
    "services",
    "pinned",
    "the copies of volume pinned are behind",
    shows="other nodes are needed",
)
def no_node_for_a_copy(scene):
    scene.service("pinned", *ON_W1, "--mount", "source=pinned,target=/data,copies=2,every=5s")
    problem = yield
    assert problem["What"] in scene.flota("service", "explain", "pinned")
    scene.flota("service", "update", "--constraint-rm", ON_W1[1], "pinned")


@row("backup-failed", "services", "unsaved", "the backup of volume unsaved to gone failed", first="remove the cause")
def missing_share(scene):
    (share := new_target(scene, "gone")).rmdir()
    # Without its volume the task would wait until the target can be searched.
    scene.flota("volume", "create", "unsaved")
    scene.service("unsaved", "--mount", "source=unsaved,target=/data", "--backup", "to=gone,schedule=@yearly")
    scene.flota("volume", "backup", "create", "unsaved", check=False)
    yield
    share.mkdir()


# Keep this row out of the busiest lab: if an attempt times out, the problem is backup-failed until a backup succeeds.
@row("backup-overdue", "advice", "late", "the backup of volume late to slow is overdue", first="no backup hangs")
def hanging_backup(scene):
    new_target(scene, "slow")
    plan = "to=slow,schedule=@every 30s,before=until [ -e /go ]; do sleep 1; done"
    scene.service("late", "--constraint", "node.hostname==m1", "--mount", "source=late,target=/data", "--backup", plan)
    yield
    scene.flota("exec", "late", "touch", "/go")


def backed_up_volume(scene, name):
    """Create a service whose volume has a file and one backup, and return the folder of its target."""
    share = new_target(scene, name)
    mount = ("--mount", f"source={name},target=/data")
    scene.service(name, "--constraint", "node.hostname==m1", *mount, "--backup", f"to={name},schedule=@yearly")
    scene.flota("exec", name, "sh", "-c", "echo content >/data/file")
    scene.flota("volume", "backup", "create", name)
    return share


def smallest_pack(share):
    """The pack with the file's content. The other pack of the backup has the directory."""
    return min(share.glob("**/data/*/*"), key=lambda pack: pack.stat().st_size)


def schedule_backups(scene, name, schedule):
    scene.flota("service", "update", "--backup-rm", name, "--backup-add", f"to={name},schedule={schedule}", name)


def stop_scheduled_backups(scene, name):
    """Stop the volume's scheduled backups, so that only the printed command can clear the problem."""
    schedule_backups(scene, name, "0 3 29 2 *")

    def has_ended():
        # A due backup is listed as the next backup until it has finished.
        return re.search(rf"(?m)^{name} .*-02-29T", scene.flota("volume", "backup", "ls"))

    wait_until(has_ended, "the last scheduled backup has ended", 180, step=1)


@row("backup-damaged", "advice", "rotten", "the backup of volume rotten to rotten failed", first="move it away")
def repository_that_lost_its_data(scene):
    share = backed_up_volume(scene, "rotten")
    smallest_pack(share).unlink()
    # The first scheduled backup checks the repository.
    schedule_backups(scene, "rotten", "@every 10s")
    yield
    stop_scheduled_backups(scene, "rotten")
    for repository in share.iterdir():
        shutil.move(repository, scene.folder / f"damaged-{repository.name}")


@row("backup-unreadable", "advice", "torn", r"volume torn to torn: backup \w+ cannot be read", first="stays unreadable")
def truncated_snapshot(scene):
    [snapshot] = backed_up_volume(scene, "torn").glob("volumes/torn/snapshots/*")
    snapshot.write_bytes(snapshot.read_bytes()[:-1])
    scene.flota("volume", "backup", "create", "torn")
    scene.run_fix((yield), input="y\n")


@row("backup-not-expired", IN_PROCESS, "", "old backups at vault cannot expire", shows="vault")
def append_only_target(scene):
    scene.add_backup_target("vault")
    scene.flota("backup", "target", "update", "--swarm-backup", "schedule=@yearly,keep-last=1", "vault")
    wait_until(lambda: "vault" in scene.flota("volume", "backup", "ls"), "the backup is planned")
    scene.set_expiry_refused(True)
    yield
    scene.set_expiry_refused(False)


@row("backup-shrunk", "advice", "emptied", "volume emptied to emptied: the backup has 0")
def volume_that_lost_its_files(scene):
    backed_up_volume(scene, "emptied")
    scene.flota("exec", "emptied", "rm", "/data/file")
    schedule_backups(scene, "emptied", "@every 10s")
    yield
    stop_scheduled_backups(scene, "emptied")


@row("swarm-backup-missing", IN_PROCESS, "swarm", "no backup of its own")
def only_volumes_are_backed_up(scene):
    scene.add_backup_target("alone")
    scene.service("alone", "--mount", "source=alone,target=/data")
    scene.flota("service", "update", "--backup-add", "to=alone,schedule=@yearly", "alone")
    yield


@row("volume-unprotected", IN_PROCESS, "db", "volume db of service db has neither")
def neither_copy_nor_backup(scene):
    scene.add_backup_target("nas")
    scene.service("db", "--constraint", "node.hostname==m1", "--mount", "source=db,target=/data")
    scene.run_fix((yield), TARGET="nas")


@row("backup-warning", "advice", "idle", "no task ran", shows="idle .*no task ran")
def backup_without_its_commands(scene):
    new_target(scene, "spare")
    flags = ("--constraint", "node.hostname==m1", "--mount", "source=idle,target=/data")
    scene.service("idle", *flags, "--backup", "to=spare,schedule=@yearly,before=true")
    scene.flota("service", "scale", "idle=0")
    scene.flota("volume", "backup", "create", "idle")
    yield
    scene.flota("service", "scale", "idle=1")
    scene.flota("exec", "idle", "sh", "-c", "echo content >/data/file")
    scene.flota("volume", "backup", "create", "idle")


@row(
    "backup-volumes-apart",
    IN_PROCESS,
    "apart",
    "are not backed up at one point in time",
    shows="(?s)@yearly.*@monthly|@monthly.*@yearly",
)
def plans_with_different_schedules(scene):
    scene.add_backup_target("both")
    mounts = ("--mount", "source=apart-data,target=/data", "--mount", "source=apart-log,target=/log")
    plans = ("--backup", "to=both,path=/data,schedule=@yearly", "--backup", "to=both,path=/log,schedule=@monthly")
    scene.service("apart", "--replicas", "0", *mounts, *plans)
    yield
    scene.flota(
        "service", "update", "--backup-rm", "both:/log", "--backup-add", "to=both,path=/log,schedule=@yearly", "apart"
    )


def drain_behind_a_firewall(scene, node, service):
    label = f"{service}=yes"
    scene.flota("node", "update", "--label-add", label, node)
    scene.service(service, "--constraint", f"node.labels.{service}==yes", "--mount", f"source={service},target=/data")
    scene.flota("node", "update", "--label-add", label, "m1")
    chain = "add chain inet wall out { type filter hook output priority 0; }"
    scene.nodes[node].exec(["nft", f"add table inet wall; {chain}; add rule inet wall out tcp dport 7954-7961 reject"])
    scene.flota("node", "update", "--availability", "drain", node)
    yield
    scene.nodes[node].exec(["nft", "delete table inet wall"])


@row(
    "volume-move-failed",
    "nodes",
    "heavy",
    "volume heavy cannot leave w5",
    shows="move of its volume failed: .*Connection refused",
)
def blocked_move(scene):
    yield from drain_behind_a_firewall(scene, "w5", "heavy")


@row(
    "drain-stalled",
    "nodes",
    "w3",
    "w3 is drained, but still runs a task of service bound",
    shows="move of its volume failed: .*Connection refused",
)
def drain_that_waits_for_a_volume(scene):
    yield from drain_behind_a_firewall(scene, "w3", "bound")


@row("volume-only-copy-left", "nodes", "orphan", "waits for volume orphan, of which only a copy on m1 is left")
def node_and_service_were_removed(scene):
    def home_and_copies():
        listed = scene.flota("volume", "ls", "--format", "{{.Name}}:{{.Home}}:{{.Copies}}")
        return "".join(re.findall(r"(?m)^orphan\.copy:(.*)", listed))

    def leader_knows_the_copy():
        with LabSwarm(scene.lab) as swarm:
            return any(volume.name == "orphan.copy" for volume in swarm.nodes()["m1"].description.volumes)

    flags = ("--constraint", "node.labels.orphan==yes", "--mount", "source=orphan,target=/data,copies=2,every=5s")
    scene.flota("node", "update", "--label-add", "orphan=yes", "w6")
    scene.service("orphan", *flags, script="echo precious >/data/file; exec sleep 1d")
    scene.flota("node", "update", "--label-add", "orphan=yes", "m1")
    wait_until(lambda: home_and_copies().startswith("w6:m1") and leader_knows_the_copy(), "m1 has a copy", 180, step=1)
    scene.lab.kill("w6")
    scene.flota("node", "rm", "--force", "w6")
    scene.flota("service", "rm", "orphan")
    wait_until(lambda: home_and_copies() == ":", "the managers have forgotten the volume", 180, step=1)
    scene.service("orphan", *flags, wait=False)
    scene.run_fix((yield))
    wait_until(
        lambda: scene.flota("exec", "orphan", "cat", "/data/file", check=False) == "precious\n", "the data", 180, step=1
    )
