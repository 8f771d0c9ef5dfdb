"""No task starts on an empty or swapped volume, with real disks and restic. The simulation has the other cases."""

import json

import pytest

from tests.cluster.backups.servers import target
from tests.cluster.labs import lab_up
from tests.cluster.waiting import wait_until

pytestmark = [pytest.mark.needs("restic"), pytest.mark.xdist_group("identity")]
QUICK = ("--detach", "--stop-grace-period", "0s", "--restart-delay", "1s")
TIMEOUT = 90


@pytest.fixture(scope="module")
def m1():
    with lab_up(1, 0) as lab:
        yield lab.nodes["m1"]


def wait_for_task(m1, service, text):
    def shown():
        return text in m1.flota("service", "ps", "--no-trunc", "--format", "{{.CurrentState}} {{.Error}}", service)

    wait_until(shown, f"a task of {service} shows {text!r}", TIMEOUT)


def wait_for_problem(m1, code):
    def found():
        status = json.loads(m1.exec(["flota", "status", "--format", "json"], check=False).stdout)
        return [one for one in status["Attention"] if one["Code"] == code]

    return wait_until(found, code, TIMEOUT)[0]


def in_task(m1, service, script):
    """Wait until a task of the service can run the script, and return the output."""
    command = ["flota", "exec", service, "sh", "-c", f"{script} && echo ."]
    return wait_until(lambda: m1.exec(command, check=False).stdout, f"a task of {service}", TIMEOUT)[:-2]


def test_a_disk_that_is_not_mounted_is_neither_used_nor_backed_up(m1, tmp_path):
    for name in ("disk", "nas"):
        (tmp_path / name).mkdir()
    target(m1, "nas", str(tmp_path / "nas"))
    m1.flota("volume", "create", "db")
    data = m1.flota("volume", "inspect", "--format", "{{.Mountpoint}}", "db").strip()
    m1.exec(["mount", "--bind", str(tmp_path / "disk"), data])
    m1.flota("service", "create", *QUICK, "--name", "db", "--mount", "source=db,target=/data", "busybox", "sleep", "1d")
    assert in_task(m1, "db", "ls -A /data; echo precious >/data/rows") == ""
    m1.exec(["umount", data])
    refused = m1.exec(["flota", "volume", "backup", "create", "--to", "nas", "db"], check=False)
    assert "the storage of volume db" in refused.stderr
    assert not list((tmp_path / "nas").iterdir())
    assert "flota volume create --accept --node m1 db" in wait_for_problem(m1, "volume-storage-changed")["Advice"]
    m1.flota("task", "kill", "db.1")
    wait_for_task(m1, "db", "waits for volume db on m1: its storage is not mounted")
    m1.exec(["mount", "--bind", str(tmp_path / "disk"), data])
    assert in_task(m1, "db", "cat /data/rows") == "precious\n"


def test_a_first_task_waits_for_an_unreachable_target_and_for_the_restore_of_its_backup(m1, tmp_path):
    share, away = tmp_path / "share", tmp_path / "away"
    share.mkdir()
    target(m1, "offsite", str(share))
    m1.flota("volume", "create", "old")
    (m1.disk / "flota/volumes/old/_data/rows").write_text("precious")
    wait_until(lambda: "old" in m1.flota("volume", "ls", "-q").split(), "the volume's report", TIMEOUT)
    m1.flota("volume", "backup", "create", "--to", "offsite", "old")
    # The swarm has never had a volume of this name.
    (share / "volumes/old").rename(share / "volumes/shop")
    share.rename(away)
    flags = ("--name", "shop", "--mount", "source=shop,target=/data", "--backup", "to=offsite,schedule=@yearly")
    m1.flota("service", "create", *QUICK, *flags, "busybox", "sleep", "1d")
    wait_for_task(m1, "shop", "cannot check whether it has a backup")
    away.rename(share)
    restore = "flota volume backup restore --from offsite --node m1 shop"
    wait_for_task(m1, "shop", f"restore a backup with `{restore}`")
    m1.exec(restore.split())
    assert in_task(m1, "shop", "cat /data/rows") == "precious"


@pytest.mark.slow
def test_a_task_waits_for_the_share_behind_its_bind_volume(m1, tmp_path):
    share, place = tmp_path / "share", tmp_path / "mnt"
    (share / "files").mkdir(parents=True)
    place.mkdir()
    m1.exec(["mount", "--bind", str(share), str(place)])
    mount = f"source=files,target=/data,volume-opt=type=none,volume-opt=o=bind,volume-opt=device={place}/files"
    m1.flota("service", "create", *QUICK, "--name", "files", "--mount", mount, "busybox", "sleep", "1d")
    in_task(m1, "files", "echo precious >/data/rows")
    m1.exec(["umount", str(place)])
    m1.flota("task", "kill", "files.1")
    wait_for_task(m1, "files", "could not be mounted for volume files")
    (place / "files").mkdir()
    wait_for_task(m1, "files", "the storage of volume files is not mounted")
    m1.exec(["mount", "--bind", str(share), str(place)])
    assert in_task(m1, "files", "cat /data/rows") == "precious\n"
    assert len(m1.flota("service", "ps", "-q", "files").split()) == 2
