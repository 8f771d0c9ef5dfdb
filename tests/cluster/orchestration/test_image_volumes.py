"""A single replica keeps its files in a VOLUME of its image, with default settings."""

import json
import re
from collections.abc import Callable
from pathlib import Path

from flota.lab import Lab
from tests.cluster.waiting import wait_until
from tests.storm import image

DOCKERFILE = """\
FROM storm/postgres
ENV VERSION={version}
VOLUME /data
STOPSIGNAL SIGINT
CMD ["sh", "-c", "[ -d /data/pg ] || initdb -N -U postgres /data/pg; exec postgres -D /data/pg"]
"""


def test_postgresql_keeps_its_rows(make_lab: Callable[..., Lab], tmp_path: Path) -> None:
    lab = make_lab(1, 1, load=[image.archive()])
    m1 = lab.nodes["m1"]
    for version in (1, 2):
        (tmp_path / "Dockerfile").write_text(DOCKERFILE.format(version=version))
        m1.flota("image", "build", "--network", "none", "-t", f"db:{version}", str(tmp_path))
    m1.flota("node", "update", "--availability", "pause", "m1")
    m1.flota("service", "create", "--detach", "--name", "db", "db:1")

    def sql(query: str) -> str:
        return m1.flota("exec", "db", "psql", "-U", "postgres", "-Atc", query, check=False).strip()

    def started_after(before: str) -> str:
        return wait_until(
            lambda: (now := sql("select pg_postmaster_start_time()")) != before and now.startswith("2") and now,
            "the next database",
            limit=180,
            step=0.5,
        )

    started = started_after("")
    m1.flota("node", "update", "--availability", "active", "m1")
    sql("create table rows as select generate_series(1, 1000)")

    def keeps_rows(count: int) -> None:
        nonlocal started
        started = started_after(started)
        assert sql("select count(*) from rows") == str(count)
        assert sql("insert into rows values (0)") == "INSERT 0 1"

    m1.flota("run", "db", "sh", "-c", "[ ! -e /data/pg ]")
    m1.flota("service", "update", "--image", "db:2", "db")
    keeps_rows(1000)
    assert "VERSION=2" in m1.flota("exec", "db", "env")
    m1.flota("service", "rollback", "db")
    keeps_rows(1001)
    m1.flota("task", "kill", "db.1")
    keeps_rows(1002)

    lab.kill("w1")
    wait_until(lambda: "as the task is the only writer" in m1.flota("service", "ps", "--no-trunc", "db"), "the wait")
    lab.start("w1")
    keeps_rows(1003)

    m1.flota("node", "update", "--availability", "drain", "--wait", "w1")
    keeps_rows(1004)
    assert "Running" in m1.flota("node", "ps", "m1")
    m1.flota("service", "update", "--mount-add", "source=rows,target=/data", "db")
    keeps_rows(1005)
    m1.flota("task", "kill", "db.1")
    keeps_rows(1006)


def test_a_new_image_replaces_only_its_own_files(make_lab: Callable[..., Lab], tmp_path: Path) -> None:
    m1 = make_lab(1, 0).nodes["m1"]

    def build(version: int) -> None:
        for name, text in (("code", version), ("conf", version), ("start", "#!/bin/sh\nexec sleep 1d")):
            (tmp_path / name).write_text(f"{text}\n")
        (tmp_path / "start").chmod(0o755)
        files = f'COPY code conf /app/\nCOPY start /app/start{version}\nVOLUME /app\nCMD ["/app/start{version}"]\n'
        (tmp_path / "Dockerfile").write_text(f"FROM busybox\n{files}")
        m1.flota("image", "build", "--network", "none", "-t", f"app:{version}", str(tmp_path))

    def deploy(version: int) -> str:
        build(version)
        service = {"image": f"app:{version}", "stop_grace_period": "0s", "deploy": {"update_config": {"monitor": "1s"}}}
        (tmp_path / "compose.yml").write_text(json.dumps({"services": {"web": service}}))
        return said("stack", "deploy", "-c", str(tmp_path / "compose.yml"), "shop")

    def said(*arguments: str) -> str:
        done = m1.exec(["flota", *arguments])
        return done.stdout + done.stderr

    def inside(script: str) -> list[str]:
        return m1.flota("exec", "shop_web", "sh", "-c", f"cd /app; {script}").split()

    def until_recorded() -> None:
        scale = ["flota", "service", "update", "--dry-run", "--replicas", "2", "shop_web"]
        wait_until(lambda: "a second replica would lack" in m1.exec(scale, check=False).stderr, "the node's report")

    deploy(1)
    inside("echo mine >conf; echo photo >upload")
    until_recorded()
    assert ".replaced-TIME" in deploy(2)
    assert inside("ls; cat code conf upload") == ["code", "conf", "start2", "upload", "2", "2", "photo"]
    first, replaced = m1.flota("volume", "ls", "--here", "-q").split()
    assert (m1.disk / "flota/volumes" / replaced / "_data/conf").read_text() == "mine\n"

    inside("echo again >conf")
    failing = ("--entrypoint", "false", "--env-add", "V=2", "--update-failure-action", "rollback", "shop_web")
    failed = m1.exec(["flota", "service", "update", *failing], check=False)
    assert m1.flota("volume", "ls", "--here", "-q").split() == [first, replaced]
    assert f"which are in volume {replaced}" in failed.stdout + failed.stderr
    m1.exec(["flota", "service", "update", "--renew-anon-volumes", *failing], check=False)
    assert inside("cat upload") == ["photo"]

    m1.flota("service", "stop", "shop_web")
    assert m1.flota("run", "--volumes", "shop_web", "cat", "/app/upload").strip() == "photo"
    m1.flota("service", "start", "shop_web")
    m1.flota("service", "update", "--renew-anon-volumes", "shop_web")
    assert inside("ls; echo 1 >rows") == ["code", "conf", "start2"]
    until_recorded()
    removal = said("stack", "rm", "shop")
    wait_until(lambda: len(m1.flota("volume", "ls", "--here", "-q").split()) == 3, "the unwritten volumes to go")
    assert set(re.findall(r"stay in volume ([\w.-]+)", removal)) == set(
        m1.flota("volume", "ls", "--here", "-q").split()
    )
    m1.flota("stack", "rm", "--volumes", "shop")
    assert not m1.flota("volume", "ls", "--here", "-q").split()


def test_rollbacks_and_a_leave_keep_the_files(make_lab: Callable[..., Lab], tmp_path: Path) -> None:
    m1 = make_lab(1, 0).nodes["m1"]
    (tmp_path / "Dockerfile").write_text("FROM busybox\nVOLUME /data\nCMD sleep 1d\n")
    m1.flota("image", "build", "--network", "none", "-t", "empty", str(tmp_path))
    quick = ("--stop-grace-period", "0s", "--update-monitor", "1s", "--rollback-monitor", "1s")

    def deploy(**replicas: int) -> None:
        monitors = {"update_config": {"monitor": "1s"}, "rollback_config": {"monitor": "1s"}}
        services = {
            name: {"image": "empty", "stop_grace_period": "0s", "deploy": {"replicas": count, **monitors}}
            for name, count in replicas.items()
        }
        (tmp_path / "compose.yml").write_text(json.dumps({"services": services}))
        m1.flota("stack", "deploy", "-c", str(tmp_path / "compose.yml"), "shop")

    def running(service: str) -> list[str]:
        return m1.flota("service", "ps", "-q", "--filter", "desired-state=running", service).split()

    def write(service: str) -> None:
        wait_until(lambda: len(running(service)) == 1, "a single replica")
        m1.flota("exec", service, "sh", "-c", f"echo {service} >/data/rows")

    def until_held(service: str) -> None:
        scale = ["flota", "service", "update", "--dry-run", "--replicas", "2", service]
        wait_until(lambda: "a second replica would lack" in m1.exec(scale, check=False).stderr, "the node's report")

    def saved() -> dict[str, str]:
        names = m1.flota("volume", "ls", "--here", "-q").split()
        files = {name: m1.disk / "flota/volumes" / name / "_data/rows" for name in names}
        return {name: file.read_text().strip() if file.exists() else "" for name, file in files.items()}

    deploy(db=2)
    deploy(db=1, later=1)
    m1.flota("service", "create", *quick, "--name", "db", "--replicas", "2", "empty")
    m1.flota("service", "update", "--replicas", "1", "--env-add", "VERSION=2", "db")
    for service in (kept := ("db", "shop_db", "shop_later")):
        write(service)
    for service in kept:
        until_held(service)
    wait_until(lambda: sorted(saved().values()) == list(kept), "a volume for each single replica")
    m1.flota("service", "rollback", "db")
    m1.flota("stack", "rollback", "shop")
    assert "VERSION" not in m1.flota("exec", "db", "env")
    assert "shop_later" not in m1.flota("service", "ls")
    for service in ("db", "shop_db"):
        assert (len(running(service)), m1.flota("exec", service, "cat", "/data/rows").strip()) == (1, service)

    m1.flota("service", "stop", "db")
    m1.flota("swarm", "leave", "--force")
    assert sorted(saved().values()) == list(kept)


def test_another_image_starts_anew_only_in_an_unwritten_volume(make_lab: Callable[..., Lab], tmp_path: Path) -> None:
    m1 = make_lab(1, 0).nodes["m1"]
    for user in (1000, 2000):
        lines = f"RUN mkdir -m 700 /data && chown {user} /data\nVOLUME /data\nUSER {user}\nCMD sleep 1d"
        (tmp_path / "Dockerfile").write_text(f"FROM busybox\n{lines}\n")
        m1.flota("image", "build", "--network", "none", "-t", f"app:{user}", str(tmp_path))
    quick = ("--stop-grace-period", "0s", "--update-monitor", "100ms", "--rollback-monitor", "100ms")
    m1.flota("service", "create", *quick, "--name", "app", "app:1000")

    def entries() -> list[str]:
        script = "ls /data; mkdir -p /data/tmp; touch /data/tmp/lock"
        return m1.flota("exec", "app", "sh", "-ec", script).split()

    entries()
    for change, found in ((("restart",), ["tmp"]), (("update", "--image", "app:2000"), []), (("rollback",), [])):
        m1.flota("service", *change, "app")
        assert entries() == found
    m1.flota("exec", "app", "sh", "-c", "echo row >/data/rows")
    m1.flota("service", "update", "--image", "app:2000", "--user", "0", "app")
    assert m1.flota("exec", "app", "stat", "-c", "%u", "/data", "/data/tmp/lock").split() == ["1000", "1000"]
