"""`flota recover` on new machines, with real restic."""

import re
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

import pytest

from tests.cluster.backups.servers import PASSWORD, target
from tests.cluster.stacks import shell
from tests.cluster.waiting import wait_until
from tests.vm.documents import steps

pytestmark = pytest.mark.needs("restic")
GUIDE = Path(__file__).parents[3] / "docs/guides/recovery.md"
QUICK = ("--update-monitor", "100ms", "--stop-grace-period", "0s")


def mount_share(node, share):
    """Mount the share on one node. Each node has its own mount namespace."""
    script = f"mount -t tmpfs none /mnt && mkdir -p /mnt/nas/backups && mount --bind {share} /mnt/nas/backups"
    node.exec(["sh", "-ec", script])


def changes(share):
    """Return the mtime of every path. Even a lock file that was removed again changes its directory's mtime."""
    return {path: path.stat().st_mtime_ns for path in share.rglob("*")}


def commands_of(section):
    text = re.search(rf"^## {section}\n(.*?)^## ", GUIDE.read_text(), re.DOTALL | re.MULTILINE)[1]
    return [line for _, line in steps(text)]


def run_line(node, line, home):
    """Run a command of the guide and answer its prompt with yes."""
    command, _, wanted = line.partition("# prints: ")
    done = shell.run_line(node, command, home, {}, "y\n", 600)
    output = done.stdout + done.stderr
    print(f"$ {command}\n{output}")
    assert done.returncode == 0
    assert wanted in output
    return output


@pytest.mark.slow
@pytest.mark.timeout(900)
def test_the_guide_works_as_written(make_lab, tmp_path):
    share, home, context = (tmp_path / name for name in ("share", "home", "context"))
    for folder in (share, home, context):
        folder.mkdir()
    old, new = make_lab(1, 1), make_lab(1, 2, swarm=False)
    for node in (*old.nodes.values(), *new.nodes.values()):
        mount_share(node, share)
    m1, spare = old.nodes["m1"], new.nodes["w2"]
    (context / "Dockerfile").write_text("FROM busybox:latest\nRUN echo built >/version\n")
    m1.flota("image", "build", "-t", "shop/db:1", str(context))
    m1.flota("node", "update", "--label-add", "disk=ssd", "w1")
    flags = ("--mount", "source=shop_data,target=/data", "--constraint", "node.labels.disk==ssd")
    flags += ("--constraint", "node.hostname==w1")
    m1.flota("service", "create", "--name", "shop_db", *QUICK, *flags, "shop/db:1", "sleep", "1d")
    m1.flota("exec", "shop_db", "sh", "-c", "echo orders >/data/table")
    prepare, rehearse, recover = map(commands_of, ("Prepare", "Rehearse", "Recover"))
    assert len([*prepare, *rehearse, *recover]) == len(list(steps(GUIDE.read_text())))

    def data(manager):
        return manager.flota("exec", "shop_db", "cat", "/version", "/data/table").split()

    for line in prepare:
        run_line(m1, line, home)
    before = changes(share)
    for line in rehearse:
        run_line(spare, line, home)
        if "--drill" in line:
            assert data(spare) == ["built", "orders"]
            for command in (("backup", "create", "--to", "nas"), ("volume", "backup", "create", "shop_data")):
                assert "recovery drill" in spare.exec(["flota", *command], check=False).stderr
            real = spare.exec(["flota", "recover", "--password-file", f"{home}/password", str(share)], check=False)
            assert "this swarm is a drill" in real.stderr
            assert "is a drill that finished" in spare.exec(["flota", "recover", "--drill"], check=False).stderr
            assert "recovery drill" in spare.flota("status")
    assert changes(share) == before
    new.kill("w2")

    for name in old.nodes:
        old.kill(name)
    m1 = new.nodes["m1"]
    (home / "output").touch()
    with ThreadPoolExecutor() as pool:
        running = pool.submit(
            run_line, m1, recover[0].replace("#", ">output 2>&1; s=$?; cat output; exit $s #", 1), home
        )

        def join_command():
            return running.done() or re.search(r"flota (swarm join .*)\n", (home / "output").read_text())

        found = wait_until(join_command, "the join command", limit=300, step=0.5)
        assert found is not True, running.result()
        new.nodes["w1"].flota(*found[1].split())
        assert "the old swarm may still be running" in running.result()
    for line in recover[1:]:
        run_line(m1, line, home)
    assert data(m1) == ["built", "orders"]
    assert sorted(m1.flota("node", "ls", "--format", "{{.Hostname}}").split()) == ["m1", "w1"]
    assert "written to nas" in m1.flota("volume", "backup", "create", "shop_data")


@pytest.mark.slow
@pytest.mark.timeout(900)
def test_a_recovery_names_what_is_missing_and_continues_after_an_interruption(make_lab, tmp_path):
    old, new = make_lab(2, 0, swarm=False).nodes.values()
    (tmp_path / "share").mkdir()
    (tmp_path / "password").write_text(PASSWORD)
    old.flota("swarm", "init", "--advertise-addr", old.address)
    target(old, "nas", f"{tmp_path}/share")
    for name in ("saved", "unsaved"):
        mount = ("--mount", f"source={name},target=/data")
        old.flota("service", "create", "--name", name, *QUICK, *mount, "busybox:latest", "sleep", "1d")
    old.flota("exec", "saved", "sh", "-c", "echo orders >/data/table")
    old.flota("volume", "backup", "create", "saved")
    old.flota("backup", "create", "--to", "nas")
    new.flota("volume", "create", "saved")
    recover = ["flota", "recover", "--force", "--password-file", f"{tmp_path}/password", f"{tmp_path}/share"]

    interrupted = new.exec([*recover, "--map", "m1=absent", "--timeout", "1s"], check=False, timeout=400)
    assert "node absent has not joined" in interrupted.stderr
    assert new.flota("task", "ls", "-q") == ""
    assert "node absent has not joined" in new.exec(["flota", "recover", "--timeout", "1s"], check=False).stderr
    incomplete = new.exec([*recover, "--map", "m1=m2"], check=False, timeout=400)
    assert incomplete.returncode == 1
    assert "volume saved: m2 has a volume of this name that is not from the chosen backup" in incomplete.stderr
    assert "volume unsaved: it has no backup" in incomplete.stderr
    assert new.flota("task", "ls", "-q") == ""
    new.exec(["flota", "recover", "--volume", "saved=replace", "--volume", "unsaved=empty"], timeout=400)
    assert new.flota("exec", "saved", "cat", "/data/table") == "orders\n"


@pytest.mark.slow
@pytest.mark.timeout(900)
def test_a_recovery_takes_the_newest_state_of_any_target_and_the_copies_on_a_surviving_node(make_lab, tmp_path):
    lab = make_lab(1, 1)
    old, survivor = lab.nodes.values()
    (tmp_path / "password").write_text(PASSWORD)
    for name in ("first", "second"):
        (tmp_path / name).mkdir()
        target(old, name, f"{tmp_path}/{name}")
    mounts = []
    for name in ("data", "wal"):
        old.flota("volume", "create", "--node", "m1", name)
        mounts += ["--mount", f"source={name},target=/{name},copies=2,every=2s,pause=20s"]
    old.flota("service", "create", "--name", "db", *QUICK, *mounts, "busybox:latest", "sleep", "1d")
    old.flota("exec", "db", "sh", "-c", "echo yesterday | tee /data/rows /wal/rows")
    for name in ("second", "first"):
        old.flota("volume", "backup", "create", "--to", name, "--pause", "30s", "data")
    old.flota("backup", "create", "--to", "second")
    old.flota("config", "create", "later", f"{tmp_path}/password")
    old.flota("backup", "create", "--to", "first")
    old.flota("exec", "db", "sh", "-c", "echo today | tee /data/rows /wal/rows")
    copy = survivor.disk / "flota/volumes/wal.copy/_data/rows"
    wait_until(lambda: copy.exists() and copy.read_text() == "today\n", "the copy", limit=120, step=0.5)
    lab.kill("m1")
    survivor.flota("swarm", "leave", "--force")

    recover = ["recover", "--force", "--password-file", f"{tmp_path}/password", f"{tmp_path}/second"]
    away = (tmp_path / "first").rename(tmp_path / "away")
    plan = survivor.exec(["flota", *recover, "--dry-run"], timeout=400)
    assert "target first cannot be read" in plan.stderr
    assert re.search(r"data +from backup .* at second, taken .* ago", plan.stdout)
    stopped = survivor.exec(["flota", *recover], check=False, timeout=400)
    assert (stopped.returncode, stopped.stderr.split()[-2:]) == (1, ["--without-target", "first"])
    assert "would stop" not in survivor.exec(["flota", *recover, "--dry-run", "--without-target=first"]).stderr
    away.rename(tmp_path / "first")
    output = survivor.flota(*recover, timeout=400)
    assert "Volume data restored from its copy on w1" in output
    assert survivor.flota("exec", "db", "cat", "/data/rows", "/wal/rows").split() == ["today", "today"]
    assert "later" in survivor.flota("config", "ls")


@pytest.mark.slow
@pytest.mark.timeout(900)
def test_a_recovery_without_a_lost_target_restores_the_older_backup_of_another(make_lab, tmp_path):
    old, new = make_lab(2, 0, swarm=False).nodes.values()
    (tmp_path / "password").write_text(PASSWORD)
    old.flota("swarm", "init", "--advertise-addr", old.address)
    old.flota(
        "service",
        "create",
        "--name",
        "db",
        *QUICK,
        "--mount",
        "source=data,target=/data",
        "busybox:latest",
        "sleep",
        "1d",
    )
    for name in ("left", "lost"):
        (tmp_path / name).mkdir()
        target(old, name, f"{tmp_path}/{name}")
        old.flota("exec", "db", "sh", "-c", f"echo {name} >/data/rows")
        old.flota("volume", "backup", "create", "--to", name, "--pause", "30s", "data")
    for name in ("left", "lost"):
        old.flota("backup", "create", "--to", name)
    old.flota("swarm", "leave", "--force")
    (tmp_path / "lost").rename(tmp_path / "away")

    recover = ["flota", "recover", "--force", "--password-file", f"{tmp_path}/password", f"{tmp_path}/left"]
    stopped = new.exec([*recover, "--without-target=left"], check=False, timeout=400)
    assert (stopped.returncode, stopped.stderr.split()[-2:]) == (1, ["--without-target", "lost"])
    done = new.exec([*recover, "--without-target=lost"], check=False, timeout=400)
    assert done.returncode == 0, done.stdout + done.stderr
    assert "target lost cannot be read" in done.stderr
    assert new.flota("exec", "db", "cat", "/data/rows") == "left\n"
