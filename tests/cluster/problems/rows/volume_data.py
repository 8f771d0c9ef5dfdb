"""Rows for volumes whose data is not where a task expects it."""

import json
import shutil

from tests.cluster.backups.servers import target
from tests.cluster.problems.frame import IN_PROCESS, row
from tests.cluster.waiting import wait_until

ON_M1 = ("--constraint", "node.hostname==m1")


def used_volume(scene, volume):
    """Run a service with a volume of its name on m1. Return the volume's directory."""
    scene.service(volume, *ON_M1, "--mount", f"source={volume},target=/data")
    scene.wait_until_used("m1", volume)
    return scene.nodes["m1"].disk / "flota/volumes" / volume


@row("volume-lost", "services", "bereft", "waits for volume bereft on m1: that node has lost it")
def deleted_directory(scene):
    used_volume(scene, "bereft").rename(scene.nodes["m1"].disk / "bereft")
    scene.flota("task", "kill", "bereft.1")
    yield


@row("volume-storage-changed", "services", "m1", "the storage of volume swapped on m1 is not mounted, or was replaced")
def replaced_data(scene):
    data = used_volume(scene, "swapped") / "_data"
    data.rename(data.with_name("former"))
    data.mkdir()
    scene.flota("task", "kill", "swapped.1")
    yield


@row("volume-file-unreadable", "services", "m1", "volume worn on m1 has an I/O error: it cannot read 'all rows'")
def bad_blocks(scene):
    m1, image = scene.nodes["m1"], scene.folder / "worn.img"
    (shelf := scene.folder / "shelf").mkdir()
    target(m1, "shelf", str(shelf))
    scene.create_volume("m1", "worn")
    # The file system's own blocks are at the beginning of the disk, which then loses its end.
    script = """
        truncate -s 16M $0; mkfs.ext4 -q -b 4096 -O ^has_journal $0; mount -o loop $0 $1; cd $1
        head -c 12M /dev/urandom | dd of='all rows' bs=1M iflag=fullblock oflag=direct conv=fsync status=none
        truncate -s 8M $0; losetup -c $(findmnt -no SOURCE .)
    """
    m1.exec(["sh", "-ec", script, str(image), str(m1.disk / "flota/volumes/worn/_data")])
    back_up = ["flota", "volume", "backup", "create", "--to", "shelf", "worn"]
    assert "'all rows' cannot be read" in m1.exec(back_up, check=False).stderr
    scene.run_fix((yield), choose="rm -r")
    m1.exec(back_up)


@row("volume-home-behind", "services", "dated", "volume dated on its home m1 is behind: w1 has a later state")
def later_copy_on_another_node(scene):
    record = json.loads((used_volume(scene, "dated") / "volume.json").read_text())
    disk = scene.nodes["w1"].disk
    (disk / "dated/_data").mkdir(parents=True)
    (disk / "dated/volume.json").write_text(json.dumps(record | {"copy_of": "home", "epoch": 1, "serial": 5}))
    (disk / "dated").rename(disk / "flota/volumes/dated.copy")
    scene.run_fix((yield), choose="--accept")
    wait_until((disk / "flota/volumes/dated.diverged-1").exists, "the later copy's new name")
    scene.flota("volume", "rm", "--node", "w1", "dated.diverged-1")


@row("volume-state-kept", "services", "m1", "may have writes that volume parted lacks")
def diverged_volume(scene):
    scene.flota("volume", "create", "--label", "parted=yes", "parted.diverged-1")
    problem = yield
    assert "parted" not in scene.flota("volume", "prune", "--all", "--force", "--filter", "label=parted")
    scene.run_fix(problem)


@row("volume-went-back", IN_PROCESS, "rewound", "volume rewound went back in time")
def resumed_home(scene):
    scene.service("rewound", "--replicas", "0", "--mount", "source=rewound,target=/data")
    scene.set_resumed_home("rewound", days_ago=0)
    scene.paste((yield))
    scene.set_resumed_home("rewound", days_ago=8)


@row("volume-only-backup-left", "services", "heir", "waits for volume heir on backup target attic: only a backup")
def backup_of_another_swarm(scene):
    (attic := scene.folder / "attic").mkdir()
    target(scene.nodes["m1"], "attic", str(attic))
    scene.service("ancestor", *ON_M1, "--mount", "source=ancestor,target=/data")
    scene.flota("exec", "ancestor", "sh", "-c", "echo content >/data/file")
    scene.flota("volume", "backup", "create", "--to", "attic", "--pause", "30s", "ancestor")
    shutil.copytree(attic / "volumes/ancestor", attic / "volumes/heir")
    flags = ("--mount", "source=heir,target=/data", "--backup", "to=attic,schedule=@yearly")
    scene.service("heir", *flags, wait=False)
    scene.run_fix((yield), choose="restore")


@row("volume-backup-unknown", "services", "newborn", "cannot check whether it has a backup")
def target_that_is_missing_at_the_first_deploy(scene):
    target(scene.nodes["m1"], "nowhere", str(scene.folder / "nowhere"))
    flags = ("--mount", "source=newborn,target=/data", "--backup", "to=nowhere,schedule=@yearly")
    scene.service("newborn", *flags, wait=False)
    scene.run_fix((yield))


@row("volume-hidden", "services", "covered", "has a VOLUME at /srv/data: what is written there bypasses the mount at")
def mount_above_the_images_volume(scene):
    (context := scene.folder / "covered").mkdir()
    (context / "Dockerfile").write_text("FROM busybox\nCOPY Dockerfile /srv/data/\nVOLUME /srv/data\n")
    scene.flota("image", "build", "--network", "none", "-t", "covered", str(context))
    flags = ("--name", "covered", *ON_M1, "--stop-grace-period", "0s", "--mount", "source=covered,target=/srv")
    scene.flota("service", "create", "-d", *flags, "covered", "sleep", "1d")
    scene.run_fix((yield), VOLUME="uncovered")


@row("volume-anonymous", "services", "forgetful", "has written to its copy of /app")
def write_to_shipped_files(scene):
    mount = "type=image,source=busybox,target=/app,image-writable=true"
    flags = (*ON_M1, "--update-order", "start-first", "--mount", mount)
    scene.service("forgetful", *flags, script="mkdir -p /app/up; echo 1 >/app/up/rows; exec sleep 1d")
    scene.run_fix((yield), VOLUME="remembered", FOLDER="up")


@row("volume-split", "services", "gallery", "on w1 do not see the data of volume gallery on m1")
def second_replica_on_another_node(scene):
    mount = "source=gallery,target=/data"
    scene.service("gallery", *ON_M1, "--mount", f"{mount},on-loss=empty", script="touch /data/a; exec sleep 1d")
    # flota refuses to split a volume, but takes the replicas of a former cache as it finds them.
    scene.flota("service", "update", "--constraint-rm", ON_M1[1], "--replicas", "2", "gallery")
    scene.flota("service", "update", "--mount-add", mount, "gallery")
    scene.run_fix((yield))


@row("volume-name-changed", "services", "shelved", "get the volume shelf2, without the data of volume shelf")
def node_label_in_a_volumes_name(scene):
    mount = "source=shelf{{.Node.Labels.shelf}},target=/data"
    scene.service("shelved", *ON_M1, "--mount", mount, script="touch /data/a; exec sleep 1d")
    scene.flota("volume", "create", "--node", "m1", "shelf2")
    scene.flota("node", "update", "--label-add", "shelf=2", "m1")
    problem = yield
    scene.flota("node", "update", "--label-rm", "shelf", "m1")
    scene.run_fix(problem)


@row("bind-source-missing", "services", "settler", "on m1: no other available node shares it")
def created_directory_on_an_excluded_node(scene):
    (disk := scene.folder / "settler").mkdir()
    scene.nodes["m1"].exec(["mount", "-t", "tmpfs", "none", str(disk)])
    scene.service("settler", *ON_M1, "--mount", f"type=bind,source={disk}/data,target=/data,bind-create-src")
    away = ("--constraint-rm", ON_M1[1], "--constraint-add", "node.hostname==w1")
    scene.flota("service", "update", "-d", *away, "settler")
    problem = yield
    # This fails if w1 has created the directory.
    (disk / "data").mkdir()
    scene.run_fix(problem)


@row("failover-blocked", "services", "dumper", "cannot fail over to the copy of volume journal")
def local_bind_mount_beside_a_copied_volume(scene):
    (dumps := scene.folder / "dumps").mkdir()
    mount = "source=journal,target=/data"
    scene.service("journal", "--mount", mount)
    scene.service("dumper", "--mount", mount, "--mount", f"type=bind,source={dumps},target=/dumps")
    # Only the changed service is judged, so this is not refused.
    scene.flota("service", "update", "--mount-add", f"{mount},copies=2,on-loss=copy", "journal")
    problem = yield
    scene.run_fix(problem)
    # Its copies would use CPU time until the last row ends.
    scene.flota("service", "rm", "journal")


@row("volume-write-failed", "services", "m1", "volume thin on m1 may have lost data", first="check the disk")
def full_thin_pool(scene):
    m1 = scene.nodes["m1"]
    for name in ("pool", "locker"):
        (scene.folder / name).mkdir()
    target(m1, "locker", str(scene.folder / "locker"))
    scene.create_volume("m1", "thin")
    # The volume has a disk of its own, so the other rows' volumes are not affected.
    script = """
        mount -t tmpfs -o size=4M pool $0; truncate -s 32M $0/disk; mkfs.ext4 -q -O ^has_journal $0/disk
        mount -o loop $0/disk $1; touch $1/rows; sync -f $1; cat /dev/zero >$0/others || true
        head -c 1M /dev/urandom | dd of=$1/rows conv=notrunc,fsync status=none || true; rm $0/others
    """
    m1.exec(["sh", "-ec", script, str(scene.folder / "pool"), str(m1.disk / "flota/volumes/thin/_data")])
    back_up = ["flota", "volume", "backup", "create", "--to", "locker", "--pause", "30s", "thin"]
    error = m1.exec(back_up, check=False).stderr
    assert "the disk has failed a write" in error, error
    scene.run_fix((yield))
