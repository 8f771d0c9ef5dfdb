"""Tasks fill the disk of a swarm's only manager."""

import shutil

import pytest

from tests.cluster.labs import lab_up
from tests.cluster.small_disks import small_disk
from tests.cluster.swarm import LabSwarm
from tests.cluster.waiting import wait_until

pytestmark = pytest.mark.xdist_group("full-disk")

BANK = """services:
  web:
    image: busybox
    command: sh -c 'head -c 8000000 /dev/zero >/cache; exec sleep 1d'
    stop_grace_period: 0s
    deploy: {update_config: {monitor: 200ms}}
"""


class Machine:
    def __init__(self, swarm, disk):
        self.swarm, self.disk, self.node = swarm, disk, swarm.lab.nodes["m1"]
        self.flota = self.node.flota

    def run(self, name, script, *flags):
        quick = ("--restart-condition", "none", "--stop-grace-period", "0s")
        self.flota("service", "create", "-d", "--name", name, *quick, *flags, "busybox", "sh", "-c", script)

    def errors(self, name):
        return self.flota("service", "ps", "--no-trunc", "--format", "{{.Error}}", name)

    def wait_for_space(self):
        wait_until(lambda: shutil.disk_usage(self.disk).free > 50 << 20, "free space")

    def refusal(self, *words, input=None):
        return self.node.exec(["flota", *words], input=input, check=False).stderr


@pytest.fixture(scope="module")
def _machine():
    with lab_up(1, 0) as lab, small_disk(lab, "m1", "100m,nr_inodes=20000") as disk, LabSwarm(lab) as swarm:
        wait_until(lambda: swarm.ready() == {"m1"}, "the node")
        lab.nodes["m1"].exec(["flota", "stack", "deploy", "-c", "-", "bank"], input=BANK)
        yield Machine(swarm, disk)


@pytest.fixture
def machine(_machine):
    """The machine. After the test, the stack `bank`, whose writable layer is small, must still have its task."""
    (before,) = _machine.swarm.tasks("bank_web")
    yield _machine
    _machine.wait_for_space()
    assert [task.id for task in _machine.swarm.tasks("bank_web")] == [before.id]
    assert _machine.swarm.runs("bank_web", 1)


def test_a_layer_is_evicted_from_a_disk_that_mostly_has_other_data(machine) -> None:
    """This comes first: while the worker finishes an eviction, it would not measure the other data before the layer."""
    other = machine.disk / "other"
    other.write_bytes(bytes(55 << 20))
    try:
        machine.run("late", "cat /dev/zero >/export; exec sleep 1d")
        wait_until(lambda: "evicted" in machine.errors("late"), "the eviction", step=0.3)
    finally:
        other.unlink()


@pytest.mark.parametrize(
    ("name", "script", "unit"),
    [
        ("file", "cat /dev/zero >/export", "MiB"),
        ("deleted", "exec 3>/export; rm /export; cat /dev/zero >&3", "MiB"),
        ("inodes", "mkdir /many; cd /many; seq 20000 | xargs touch", "inodes"),
    ],
)
def test_the_task_that_fills_the_disk_is_evicted(machine, name, script, unit) -> None:
    machine.run(name, f"{script}; exec sleep 1d")
    wait_until(lambda: "evicted: the node's disk was nearly full" in machine.errors(name), "the eviction", step=0.3)
    assert unit in machine.errors(name)


def test_a_volume_that_fills_the_disk_is_named_and_its_stack_can_be_removed(machine) -> None:
    filler = "while :; do cat /dev/zero >>/data/export 2>/dev/null; sleep 0.1; done"
    shop = BANK.replace("head -c 8000000 /dev/zero >/cache", filler)
    shop += "    volumes: ['data:/data']\nvolumes: {data: {}}\n"
    machine.run("idle", "exec sleep 1d", "--replicas", "2")
    wait_until(lambda: machine.swarm.runs("idle", 2), "the idle tasks")
    machine.node.exec(["flota", "stack", "deploy", "-d", "-c", "-", "shop"], input=shop)

    def status():
        return machine.node.exec(["flota", "status"], check=False).stdout

    wait_until(lambda: "volume shop_data takes" in status(), "the problem", step=0.5)
    tables = [line.split() for line in machine.flota("system", "df", "-v").splitlines()]
    firsts = [line[0] for line in tables if line]
    assert firsts[:5] == ["NODE", "m1", "STACK", "shop", "bank"]
    assert tables[-1][:4] == ["shop_data", "m1", "shop", "shop_web"]
    by_service = machine.flota("system", "df", "--by", "service", "--format", "{{.Service}} {{.Containers}}")
    assert "bank_web 8" in by_service

    # The first changes still fit. After that, only changes that may free space are accepted.
    full = "the leader's disk is full"
    assert any(
        full in machine.refusal("config", "create", f"c{number}", "-", input="x" * 150_000) for number in range(4)
    )
    assert full in machine.refusal("service", "scale", "-d", "idle=3")
    assert full in machine.refusal("service", "update", "-d", "--env-add", "A=b", "idle")
    assert full in machine.refusal("stack", "deploy", "-d", "-c", "-", "more", input=BANK)
    machine.flota("service", "scale", "-d", "idle=1")
    machine.flota("service", "stop", "idle")
    assert full in machine.refusal("service", "start", "idle")
    machine.flota("service", "rm", "idle")
    assert machine.swarm.runs("shop_web", 1)
    machine.flota("stack", "rm", "shop")
    assert (machine.disk / "volumes/shop_data/_data/export").stat().st_size > 50 << 20
    wait_until(lambda: not machine.refusal("volume", "rm", "shop_data"), "the volume's removal", step=0.3)
    wait_until(lambda: not machine.refusal("config", "create", "after", "-", input="x"), "a change", step=0.3)
    wait_until(lambda: "the disk of node m1" not in status(), "the end of the problem", step=0.5)


def test_a_saved_volume_stays_on_a_full_disk(machine) -> None:
    name = "shop_web.saved-20270101-000000-0000"
    machine.flota("volume", "create", "--label", "flota.saved.path=/app", "--label", "flota.saved.run-time=1", name)
    (file := machine.disk / "volumes" / name / "_data/file").write_bytes(bytes(30 << 20))
    other = machine.disk / "other"
    other.write_bytes(bytes(shutil.disk_usage(machine.disk).free - (3 << 20)))
    try:
        wait_until(lambda: "node-disk-full" in machine.node.flota("status", check=False), "the problem", step=2)
        assert file.exists()
    finally:
        other.unlink()
    machine.flota("volume", "rm", name)


def test_a_one_off_task_deletes_a_file_from_the_volume_that_fills_the_disk(machine) -> None:
    script = "echo precious >/data/rows; cat /dev/zero >/data/dump; exec sleep 1d"
    machine.run("db", script, "--mount", "source=rows,target=/data")
    wait_until(lambda: "critical node-disk-full" in machine.node.flota("status", check=False), "the problem", step=2)
    machine.flota("service", "stop", "db")
    machine.node.exec(["sh", "-c", f"! cat /dev/zero >>{machine.disk}/volumes/rows/_data/dump"])
    assert machine.flota("run", "--volumes", "db", "sh", "-c", "rm /data/dump; cat /data/rows") == "precious\n"
    wait_until(lambda: not machine.refusal("config", "create", "freed", "-", input="x"), "a change", step=0.3)


def test_archived_logs_are_deleted_for_space_starting_with_the_noisiest_service(machine) -> None:
    machine.run("quiet", "echo the only line")
    machine.run("noisy", "yes $(printf %01000d 0) | head -c 20000000; echo; echo last")
    for name, last in (("quiet", "the only line"), ("noisy", "last")):
        wait_until(lambda name=name, last=last: last in machine.flota("logs", "-n", "1", name), "the log", step=0.3)
        task_id = machine.flota("service", "ps", "-q", "--no-trunc", name).strip()
        machine.flota("service", "rm", name)
        wait_until(lambda task_id=task_id: not (machine.disk / "tasks" / task_id).exists(), "the task's removal")
    assert shutil.disk_usage(machine.disk / "log-archive").used > 20_000_000
    other = machine.disk / "other"
    other.write_bytes(bytes(shutil.disk_usage(machine.disk).free - (3 << 20)))
    try:
        wait_until(lambda: shutil.disk_usage(machine.disk).free > 20 << 20, "the archive gives way")
        assert machine.flota("logs", "--raw", "quiet") == "the only line\n"
        assert "no such service" in machine.refusal("logs", "noisy")
    finally:
        other.unlink()
