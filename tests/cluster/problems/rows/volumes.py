"""Rows for volumes and backups."""

from tests.cluster.backups.servers import target
from tests.cluster.problems.frame import row

ON_W1 = ("--constraint", "node.hostname==w1")


def new_target(scene, name):
    (folder := scene.folder / name).mkdir()
    target(scene.nodes["m1"], name, str(folder))
    return folder


@row("volume-copies-behind", "services", "pinned", "the copies of volume pinned are behind")
def no_node_for_a_copy(scene):
    scene.service("pinned", *ON_W1, "--mount", "source=pinned,target=/data,copies=2,every=5s")
    problem = yield
    assert problem["What"] in scene.flota("service", "explain", "pinned")
    scene.run_fix(problem)
    scene.flota("service", "update", "--constraint-rm", ON_W1[1], "pinned")


@row("backup-failed", "services", "unsaved", "the backup of volume unsaved to gone failed")
def missing_share(scene):
    (share := new_target(scene, "gone")).rmdir()
    scene.service("unsaved", "--mount", "source=unsaved,target=/data", "--backup", "to=gone,schedule=@every 30s")
    problem = yield
    share.mkdir()
    scene.run_fix(problem)


@row("backup-overdue", "services", "late", "the backup of volume late to slow is overdue")
def hanging_backup(scene):
    new_target(scene, "slow")
    plan = "to=slow,schedule=@every 30s,before=until [ -e /go ]; do sleep 1; done"
    scene.service("late", "--mount", "source=late,target=/data", "--backup", plan)
    problem = yield
    scene.flota("exec", "late", "touch", "/go")
    scene.run_fix(problem)


@row("volume-unprotected", "advice", "db", "volume db of service db has neither")
def neither_copy_nor_backup(scene):
    new_target(scene, "nas")
    scene.service("db", "--constraint", "node.hostname==m1", "--mount", "source=db,target=/data")
    scene.run_fix((yield), TARGET="nas")


@row("backup-warning", "advice", "idle", "no task ran")
def backup_without_its_commands(scene):
    new_target(scene, "spare")
    flags = ("--constraint", "node.hostname==m1", "--mount", "source=idle,target=/data")
    scene.service("idle", *flags, "--backup", "to=spare,schedule=@yearly,before=true")
    scene.flota("service", "scale", "idle=0")
    scene.flota("volume", "backup", "create", "idle")
    assert "idle" in scene.run_fix((yield))
    scene.flota("service", "scale", "idle=1")
    scene.flota("exec", "idle", "sh", "-c", "echo content >/data/file")
    scene.flota("volume", "backup", "create", "idle")


@row("backup-volumes-apart", "advice", "apart", "are not backed up at one point in time")
def plans_with_different_schedules(scene):
    new_target(scene, "both")
    mounts = ("--mount", "source=apart-data,target=/data", "--mount", "source=apart-log,target=/log")
    plans = ("--backup", "to=both,path=/data,schedule=@yearly", "--backup", "to=both,path=/log,schedule=@monthly")
    scene.service("apart", "--constraint", "node.hostname==m1", *mounts, *plans)
    scene.run_fix((yield))
    scene.flota(
        "service", "update", "--backup-rm", "both:/log", "--backup-add", "to=both,path=/log,schedule=@yearly", "apart"
    )


@row("volume-move-failed", "nodes", "heavy", "volume heavy cannot leave w5")
def blocked_move(scene):
    w5 = scene.nodes["w5"]
    scene.flota("node", "update", "--label-add", "heavy=yes", "w5")
    scene.service("heavy", "--constraint", "node.labels.heavy==yes", "--mount", "source=heavy,target=/data")
    scene.flota("node", "update", "--label-add", "heavy=yes", "m1")
    chain = "add chain inet wall out { type filter hook output priority 0; }"
    w5.exec(["nft", f"add table inet wall; {chain}; add rule inet wall out tcp dport 7954-7961 reject"])
    scene.flota("node", "update", "--availability", "drain", "w5")
    scene.run_fix((yield))
    # The row of `drain-stalled` opens the firewall.


@row("drain-stalled", "nodes", "w5", "node w5 is drained, but still runs a task of service heavy")
def drain_that_waits_for_a_volume(scene):
    # The row of `volume-move-failed` has the same cause.
    scene.run_fix((yield))
    scene.nodes["w5"].exec(["nft", "delete table inet wall"])
