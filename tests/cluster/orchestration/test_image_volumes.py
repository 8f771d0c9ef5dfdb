"""A single replica keeps its files in a VOLUME of its image, with default settings."""

import json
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

    lost = m1.exec(["flota", "run", "db", "sh", "-c", "echo 1 >/data/migrated"], check=False)
    assert (lost.returncode, "the image's VOLUME /data" in lost.stderr) == (1, True)
    m1.flota("run", "db", "sh", "-c", "echo 1 >/tmp/harmless")

    m1.flota("task", "kill", "db.1")
    started = started_after(started)
    assert sql("insert into rows values (0)") == "INSERT 0 1"

    m1.flota("node", "update", "--availability", "drain", "w1")
    wait_until(
        lambda: "waits for its image's VOLUME /data on w1" in m1.flota("service", "ps", "--no-trunc", "db"), "the wait"
    )
    assert sql("select count(*) from rows") == "1001"
    m1.flota("node", "update", "--availability", "active", "w1")

    refused = m1.exec(["flota", "service", "update", "--detach", "--image", "db:2", "db"], check=False)
    assert "a new image does not take over" in refused.stderr
    m1.flota("service", "update", "--image", "db:2", "--mount-add", "source=rows,target=/data", "db")
    m1.flota("node", "update", "--availability", "drain", "--wait", "w1")
    started_after(started)
    assert sql("select count(*) from rows") == "1001"
    assert "Running" in m1.flota("node", "ps", "m1")
    lab.nodes["w1"].flota("swarm", "leave")
    assert ".saved-" not in lab.nodes["w1"].flota("volume", "ls", "--here")


def test_rollbacks_replacements_and_a_leave_keep_the_files(make_lab: Callable[..., Lab], tmp_path: Path) -> None:
    m1 = make_lab(1, 0).nodes["m1"]
    for name, content in (("empty", ""), ("seeded", "COPY Dockerfile /data/\n")):
        (tmp_path / "Dockerfile").write_text(f"FROM busybox\n{content}VOLUME /data\nCMD sleep 1d\n")
        m1.flota("image", "build", "--network", "none", "-t", name, str(tmp_path))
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
    m1.flota("service", "rollback", "db")
    m1.flota("stack", "rollback", "shop")
    assert "VERSION" not in m1.flota("exec", "db", "env")
    for service in kept:
        assert (len(running(service)), m1.flota("exec", service, "cat", "/data/rows").strip()) == (1, service)

    for service in ("app", "removed"):
        m1.flota("service", "create", *quick, "--name", service, "seeded")
        write(service)
    m1.flota("service", "rm", "removed")
    for _ in range(2):
        m1.flota("service", "update", "--force", "app")
    [(name, rows)] = saved().items()
    assert (name.partition(".saved-")[0], rows) == ("app", "app")
    wait_until(
        lambda: "has what a task of service app wrote to /data" in m1.flota("status", "--all", check=False),
        "the advice",
    )
    m1.flota("service", "update", "--mount-add", f"source={name},target=/data", "app")
    assert m1.flota("exec", "app", "cat", "/data/rows").strip() == "app"

    m1.flota("service", "stop", "db")
    m1.flota("swarm", "leave", "--force")
    assert sorted(saved().values()) == ["app", *kept]
