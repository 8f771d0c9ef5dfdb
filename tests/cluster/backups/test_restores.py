"""Restore tests and restores in place, with real restic, containers and PostgreSQL."""

import json
import re
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

import pytest

from flota.lab import Lab
from tests.cluster.backups.servers import target
from tests.cluster.labs import lab_up
from tests.cluster.waiting import wait_until
from tests.storm import image

pytestmark = [pytest.mark.needs("restic"), pytest.mark.xdist_group("restores")]
ON_W1 = ("--update-monitor", "100ms", "--stop-grace-period", "0s", "--constraint", "node.hostname!=m1")
HEALTH = ("--health-interval", "10s", "--health-start-period", "120s", "--health-start-interval", "500ms")


@pytest.fixture(scope="module")
def nas(tmp_path_factory) -> Path:
    return tmp_path_factory.mktemp("nas")


@pytest.fixture(scope="module")
def lab(nas) -> Iterator[Lab]:
    with lab_up(1, 1, load=[image.archive()]) as lab:
        target(lab.nodes["m1"], "nas", str(nas))
        yield lab


def data_of(node, volume: str) -> Path:
    return node.disk / "flota/volumes" / volume / "_data"


def refusal(node, *argv: str) -> str:
    done = node.exec(["flota", *argv], check=False)
    assert done.returncode, done.stdout
    return done.stderr


def status(node, volume: str) -> dict[str, str]:
    rows = map(json.loads, node.flota("volume", "backup", "ls", "--format", "json").splitlines())
    return next((row for row in rows if row["Volume"] == volume), {})


def problems(node) -> str:
    return node.flota("doctor", "--format", "json", check=False)


def leftovers(lab: Lab) -> list[Path]:
    patterns = ("flota/volumes/.restore-test-*", "flota/tasks/restore-test-*")
    return [path for node in lab.nodes.values() for pattern in patterns for path in node.disk.glob(pattern)]


def test_a_restore_test_is_isolated_and_a_restore_in_place_keeps_the_former_data(lab: Lab, tmp_path: Path) -> None:
    m1, w1 = lab.nodes["m1"], lab.nodes["w1"]
    (tmp_path / "word").write_text("sesame")
    (shared := tmp_path / "shared").mkdir()
    m1.flota("secret", "create", "word", f"{tmp_path}/word")
    mounts = ("source=app,target=/data", "source=cache,target=/cache", f"type=bind,source={shared},target=/shared")
    checks = "grep -q sesame /run/secrets/word && [ $MODE = live ] && grep -q first /data/rows && [ ! -e /cache/live ]"
    checks += " && [ $(ls /sys/class/net) = lo ] && touch /data/tested /cache/tested /shared/tested"
    flags = [*ON_W1, *(flag for mount in mounts for flag in ("--mount", mount)), "--secret", "word", "-e", "MODE=live"]
    flags += ["--backup", "to=nas,path=/data,pause=30s"]
    start = "[ -e /data/rows ] || echo first >/data/rows; exec sleep 1d"
    m1.flota("service", "create", "--name", "app", *flags, "busybox:latest", "sh", "-c", start)
    m1.flota("exec", "app", "sh", "-c", "until [ -s /data/rows ]; do sleep 0.1; done; touch /cache/live")
    m1.flota("volume", "backup", "create", "app")
    m1.flota("exec", "app", "sh", "-c", "echo second >/data/rows")

    assert "has no health check" in refusal(m1, "volume", "backup", "verify", "app")
    assert (status(m1, "app")["State"], status(m1, "app")["Verified"]) == ("failed", "never")
    assert "failed" not in m1.flota("volume", "backup", "ls", "app"), "a test that read no data blames no backup"
    wait_until(lambda: "backup-restore-failed" in problems(m1), "the problem", limit=120, step=1)
    assert "Restore test passed on w1" in m1.flota("volume", "backup", "verify", "--command", checks, "app")
    assert re.search(r"app +nas +ok +.* ago, in \d", m1.flota("status"))
    assert not [*shared.iterdir(), *w1.disk.glob("flota/volumes/*/_data/tested"), *leftovers(lab)]

    said = m1.flota("volume", "backup", "restore", "--in-place", "app")
    assert m1.flota("exec", "app", "cat", "/data/rows").strip() == "first"
    assert (data_of(w1, re.search(r"is in volume (\S+)\.", said)[1]) / "rows").read_text() == "second\n"
    assert not list(w1.disk.glob("flota/volumes/app.restored-*"))
    assert m1.flota("volume", "backup", "ls", "--format", "[{{.Test}}]", "app").split() == ["[passed]", "[]"]
    m1.flota(*re.search(r"run: flota (.*)", said)[1].split())
    assert m1.flota("exec", "app", "cat", "/data/rows").strip() == "second"
    wait_until(lambda: "backup-restore-failed" not in problems(m1), "the problem's end", limit=120, step=1)


@pytest.mark.slow
def test_a_restored_volume_keeps_its_labels_and_options(lab: Lab, tmp_path: Path) -> None:
    m1 = lab.nodes["m1"]
    (disk := tmp_path / "disk").mkdir()
    (disk / "file").write_text("content")
    options = ("--opt", "type=none", "--opt", "o=bind", "--opt", f"device={disk}")
    m1.flota("volume", "create", "--node", "w1", "--label", "owner=a, b=c", *options, "bound")
    wait_until(lambda: "bound" in m1.flota("volume", "ls", "-q").split(), "the volume's report")
    m1.flota("volume", "backup", "create", "--pause", "30s", "bound")
    m1.flota("volume", "rm", "bound")
    wait_until(lambda: "bound" not in m1.flota("volume", "ls", "-q").split(), "the volume's removal")
    assert "which has files" in refusal(m1, "volume", "backup", "restore", "bound")
    (disk / "file").unlink()
    m1.flota("volume", "backup", "restore", "bound")
    m1.flota("volume", "backup", "restore", "bound", "plain")
    assert {path.name: path.read_text() for path in disk.iterdir()} == {"file": "content"}
    bound, plain = json.loads(m1.flota("volume", "inspect", "bound", "plain"))
    assert bound["Labels"] == plain["Labels"] == {"owner": "a, b=c"}
    assert bound["Options"]["device"] == str(disk)
    assert not plain["Options"]


@pytest.mark.slow
def test_postgresql_on_two_volumes_is_verified_and_restored_as_a_set(lab: Lab) -> None:
    m1, w1 = lab.nodes["m1"], lab.nodes["w1"]
    flags = ["--update-monitor", "100ms", *HEALTH, "--health-cmd", "psql -U postgres -c 'select 1'", "-e", "DIR=pg"]
    flags += ["--stop-signal", "SIGINT", "--constraint", "node.hostname==w1"]
    for name, path in (("pg", "/data"), ("wal", "/usr/share/zoneinfo")):
        plan = f"to=nas,path={path},pause=30s,verify-command=pg_amcheck -U postgres --install-missing postgres"
        flags += ["--mount", f"source={name},target={path},copies=2,every=10s,pause=30s", "--backup", plan]
    start = (
        "[ -d /data/$DIR ] || initdb -N -U postgres -X /usr/share/zoneinfo/$DIR /data/$DIR; exec postgres -D /data/$DIR"
    )
    m1.flota("service", "create", "--name", "db", *flags, "storm/postgres:latest", "sh", "-c", start)
    m1.flota("service", "update", "--detach", "--constraint-rm", "node.hostname==w1", "db")

    def sql(query: str) -> str:
        return m1.flota("exec", "db", "psql", "-U", "postgres", "-Atc", query, check=False).strip()

    sql("create table rows as select generate_series(1, 1000) id")
    m1.flota("volume", "backup", "create", "pg")
    assert "with pg, wal from backup" in m1.flota("volume", "backup", "verify", "pg")
    assert status(m1, "wal")["Verified"] != "never"

    sql("delete from rows")
    assert "add --set" in refusal(m1, "volume", "backup", "restore", "--in-place", "pg")
    m1.flota("volume", "backup", "restore", "--in-place", "--set", "pg")
    assert sql("select count(*) from rows") == "1000"

    # The copies follow the restored volumes.
    sql("insert into rows values (0)")
    count = ("--command", "[ $(psql -U postgres -Atc 'select count(*) from rows') = 1001 ]")
    wait_until(lambda: "passed on m1" in m1.flota("volume", "verify", *count, "pg", check=False), "a copy", 180, 4)
    assert "ended with status 3" in refusal(m1, "volume", "verify", "--command", "exit 3", "pg")
    wait_until(lambda: "volume-copy-test-failed" in problems(m1), "the problem", limit=120, step=1)

    # The image finds no database in this directory, creates one, and is healthy.
    m1.flota("service", "update", "--detach", "--replicas", "0", "--env-add", "DIR=other", "db")
    assert "the service initialized new data" in refusal(m1, "volume", "backup", "verify", "pg")

    m1.flota("service", "update", "--detach", "--env-add", "DIR=pg", "db")
    with ThreadPoolExecutor() as pool:
        killed = pool.submit(refusal, m1, "volume", "backup", "verify", "--node", "w1", "--command", "sleep 1d", "pg")
        wait_until(lambda: list(w1.disk.glob("flota/tasks/restore-test-*")), "the test's container", limit=180)
        w1.exec(["kill", "-9", (w1.run_directory / "flota/worker.pid").read_text().split()[0]])
        assert "could not run" in killed.result(timeout=180)
    wait_until(lambda: not leftovers(lab), "the cleanup", limit=120)
    m1.flota("service", "rm", "db")


def test_a_deleted_file_comes_back_while_the_task_runs(lab: Lab) -> None:
    m1, w1 = lab.nodes["m1"], lab.nodes["w1"]
    mount = ("--mount", "source=uploads,target=/data")
    m1.flota("service", "create", "--name", "uploads", *ON_W1, *mount, "busybox:latest", "sleep", "1d")
    m1.flota("exec", "uploads", "sh", "-c", "cd /data; mkdir docs; echo saved | tee docs/deleted docs/changed other")
    m1.flota("volume", "backup", "create", "uploads")
    m1.flota("exec", "uploads", "sh", "-c", "cd /data; rm docs/deleted; echo later | tee docs/changed other")
    task, restore = m1.flota("service", "ps", "-q", "uploads"), ("volume", "backup", "restore", "--path", "/docs")
    listed = m1.flota("volume", "backup", "ls", "--files", "-q", "uploads")
    assert listed.split() == ["docs", "docs/changed", "docs/deleted", "other"]
    assert "needs either --in-place" in refusal(m1, *restore, "uploads")
    kept = re.search(r"uploads\.overwritten-[\w-]+", m1.flota(*restore, "--in-place", "uploads"))[0]
    files = ("/data/docs/deleted", "/data/docs/changed", "/data/other")
    assert m1.flota("exec", "uploads", "cat", *files).split() == ["saved", "saved", "later"]
    assert (data_of(w1, kept) / "docs/changed").read_text() == "later\n"
    assert m1.flota("service", "ps", "-q", "uploads") == task
    assert "invalid volume" in refusal(m1, "volume", "backup", "restore", "--undo", kept)
    m1.flota("service", "rm", "uploads")
