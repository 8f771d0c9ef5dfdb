"""PostgreSQL keeps its rows in a VOLUME of its image, with default settings."""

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
    stays = lab.nodes["w1"].exec(["flota", "swarm", "leave"], check=False)
    assert (stays.returncode, "files of service db in its image's VOLUME /data" in stays.stderr) == (1, True)
    m1.flota("node", "update", "--availability", "active", "w1")

    refused = m1.exec(["flota", "service", "update", "--detach", "--image", "db:2", "db"], check=False)
    assert "a new image does not take over" in refused.stderr
    m1.flota("service", "update", "--image", "db:2", "--mount-add", "source=rows,target=/data", "db")
    m1.flota("node", "update", "--availability", "drain", "--wait", "w1")
    started_after(started)
    assert sql("select count(*) from rows") == "1001"
    assert "Running" in m1.flota("node", "ps", "m1")
    lab.nodes["w1"].flota("swarm", "leave")
