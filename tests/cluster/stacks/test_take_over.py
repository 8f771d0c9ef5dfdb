"""`stack deploy --take-over` beside a real Docker. tests/unit/admin/take_over has the decisions and kill points."""

import json
import signal
from collections.abc import Callable
from contextlib import closing, suppress
from http.client import HTTPConnection
from pathlib import Path

import pytest

from flota.lab import Lab
from tests.cluster.stacks.docker_host import PSQL, DockerHost
from tests.cluster.waiting import wait_until

# Appends each committed row to a file of the bind folder. A login costs CPU time, so only a failed one is soon
# repeated, and none is tried while the file `idle` exists.
WRITER = f"""
trap exit INT
while sleep 0.1; do
  while [ -e /acknowledged/idle ]; do sleep 1; done
  {PSQL} -h db -c 'create table if not exists rows (id serial)' -c 'insert into rows default values returning id' \\
    >>/acknowledged/rows 2>/dev/null && sleep 0.6
done
"""
COMPOSE = """
services:
  db:
    image: postgres:17
    restart: always
    # A login with MD5 takes a fraction of the CPU time of one with SCRAM.
    entrypoint: [sh, -c, "sed 's/scram-sha-256/md5/; s/--no-sync/& -A md5/' /entrypoint >/tmp/start; . /tmp/start"]
    environment: {POSTGRES_PASSWORD: secret}
    volumes: ["db:/var/lib/postgresql/data"]
    deploy: {update_config: {monitor: 1s}}
  writer:
    build: .
    restart: unless-stopped
    user: root
    depends_on: [db]
    environment: {PGPASSWORD: secret, PGCONNECT_TIMEOUT: 2, PEER: "${COMPOSE_PROJECT_NAME}-db-1"}
    volumes: ["./acknowledged:/acknowledged", "/notes"]
    deploy: {update_config: {monitor: 1s}}
  web:
    image: postgres:17
    restart: on-failure:3
    entrypoint: sh -c "${WEB:-echo hello >/tmp/index.html; exec httpd -f -p 8000 -h /tmp}"
    stop_signal: SIGKILL
    ports: ["PORT:8000"]
    networks: [shared]
    deploy: {update_config: {monitor: 1s}}
networks:
  shared: SHARED
volumes:
  db:
"""
TAKE_OVER = "flota stack deploy --take-over --yes"
HAND_BACK = "flota stack hand-back --yes"
GUARDED = ".taken-over"
RUNNING = {"db-1": "true always", "web-1": "true on-failure", "writer-1": "true unless-stopped"}
STOPPED = dict.fromkeys(RUNNING, "false no")
EVERY_STEP = [["Loading image"], ["Copying volume"], ["Stopping"], ["Stopping", "Copying"]]


class Project:
    def __init__(self, host: DockerHost, name: str, port: int, shared: str) -> None:
        self.host, self.name, self.port = host, name, port
        self.file = host.folder / name / "compose.yml"
        self.file.parent.mkdir()
        self.file.write_text(COMPOSE.replace("PORT", str(port)).replace("SHARED", shared))
        self.file.with_name("write").write_text(WRITER)
        self.file.with_name("Dockerfile").write_text('FROM postgres:17\nCOPY write /\nENTRYPOINT ["sh", "/write"]\n')
        self.sh(f"DOCKER_BUILDKIT=0 docker build -q -t {name}-writer . && docker compose up -d --no-build --pull never")
        self.sh(f"docker exec {name}-writer-1 sh -c 'echo first >/notes/file; chmod 3775 /notes'")

    def sh(self, line: str) -> str:
        return self.host.sh(line, self.name)

    def name_the_anonymous_volume(self) -> None:
        self.file.write_text(self.file.read_text().replace('"/notes"', '"writer-notes:/notes"') + "  writer-notes:\n")

    def in_docker(self, suffix: str = "") -> dict[str, str]:
        template = "{{.State.Running}} {{.HostConfig.RestartPolicy.Name}}"
        names = " ".join(f"{self.name}-{name}{suffix}" for name in RUNNING)
        return dict(zip(RUNNING, self.sh(f"docker inspect -f '{template}' {names}").splitlines(), strict=True))

    def acknowledged(self) -> list[str]:
        return (self.file.parent / "acknowledged/rows").read_text().split()

    def let_idle(self) -> None:
        """Suspend the writer until the next wait for writes."""
        (self.file.parent / "acknowledged/idle").touch()

    def wait_for_writes(self) -> None:
        (self.file.parent / "acknowledged/idle").unlink(missing_ok=True)
        before = len(self.acknowledged())
        wait_until(lambda: len(self.acknowledged()) > before + 1, f"{self.name} commits rows")

    def check_serves(self, in_database: str) -> None:
        """Check that the project answers on its port, and has every acknowledged row."""
        self.wait_for_writes()
        acknowledged = self.acknowledged()
        assert len(set(acknowledged)) == len(acknowledged), "an older state has served"
        assert set(acknowledged) <= set(self.sh(f"{in_database} {PSQL} -c 'select id from rows'").split())
        wait_until(lambda: self.page() == b"hello\n", f"{self.name} answers")

    def page(self) -> bytes:
        with suppress(OSError), closing(HTTPConnection(self.host.node.address, self.port, timeout=2)) as connection:
            connection.request("GET", "/")
            return connection.getresponse().read()
        return b""


@pytest.mark.slow
@pytest.mark.needs("docker", "runc", "compose-newest")
@pytest.mark.timeout(900)
@pytest.mark.parametrize(
    "kills",
    [
        pytest.param([["Loading image"], ["Stopping", "Copying"]], id="in-the-copies"),
        pytest.param(EVERY_STEP, marks=pytest.mark.soak, id="in-every-step"),
    ],
)
def test_a_docker_host_moves_in_and_back(make_lab: Callable[..., Lab], tmp_path: Path, kills: list[list[str]]) -> None:
    host = DockerHost(make_lab(managers=1, workers=0), tmp_path)
    blog = Project(host, "blog", 8081, "{name: shared}")
    shop = Project(host, "shop", 8080, "{external: true}")
    blog.wait_for_writes()
    blog.let_idle()
    shop.wait_for_writes()

    refused = host.run(f"{TAKE_OVER} shop", "shop")
    assert refused.returncode == 1
    assert 'mount "writer-notes:/notes"' in refused.stderr
    shop.name_the_anonymous_volume()
    blog.name_the_anonymous_volume()
    plan = host.run("flota stack deploy --take-over --dry-run shop", "shop")
    print(plan.stdout, plan.stderr)
    assert plan.returncode == 2
    for text in ("shop-db-1", "loaded from Docker", "the anonymous volume", "shop/acknowledged", "8080/tcp"):
        assert text in plan.stdout
    assert "publish another port" not in plan.stderr
    assert "network shared also connects blog-web-1" in plan.stderr
    assert "uses the container name shop-db-1" in plan.stderr
    assert "add --yes" in host.run("flota stack deploy --take-over shop", "shop").stderr
    assert host.node.flota("volume", "ls", "-q") == ""

    # The command is killed repeatedly. After the last copy has begun, not even a reboot starts Docker's writers.
    for step in kills:
        host.interrupt(f"{TAKE_OVER} shop", "shop", step)
    wait_until(lambda: "project shop is down" in host.run("flota status").stdout, "status has the problem", step=1)
    host.interrupt(f"{TAKE_OVER} shop", "shop", ["Creating service"])
    host.reboot()
    assert (shop.in_docker(GUARDED), blog.in_docker()) == (STOPPED, RUNNING)
    ending = shop.sh(f"{TAKE_OVER} shop")
    print(ending)
    shop.check_serves("flota exec shop_db")
    assert shop.sh("flota exec shop_writer sh -c 'echo second >>/notes/file; stat -c %a /notes'") == "3775"
    assert shop.sh(f"{TAKE_OVER} shop").startswith("Nothing changed")
    shop.let_idle()
    blog.check_serves("docker exec blog-db-1")

    # Nothing starts the project in Docker. The writer's mounts have changed, so Compose wants to replace it.
    for start in ("compose up -d --no-build", "compose start", "compose restart", f"start shop-db-1{GUARDED}"):
        assert host.run(f"docker {start}", "shop").returncode == 1, start
    assert shop.in_docker(GUARDED) == STOPPED
    assert "database system is shut down" in shop.sh("docker compose logs db")

    # A failed deploy, and Ctrl-C, bring Docker's containers back while the database has had no client.
    blog.sh("docker stop blog-writer-1")
    without_writer = RUNNING | {"writer-1": "false unless-stopped"}
    blog.file.with_name("idle.yml").write_text("services: {writer: {deploy: {replicas: 0}}}")
    idle = f"{TAKE_OVER} -c compose.yml -c idle.yml blog"
    failed = host.run(f"WEB=false {idle}", "blog")
    print(failed.stdout, failed.stderr)
    assert failed.returncode == 1
    assert "blog_web does not converge" in failed.stderr.splitlines()[-1]
    assert blog.in_docker() == without_writer
    interrupted = host.interrupt(idle, "blog", ["Creating service"], signal.SIGINT)
    assert "Docker runs blog as before" in interrupted, interrupted
    assert blog.in_docker() == without_writer
    assert host.node.flota("stack", "ls", "--format", "{{.Name}}").split() == ["shop"]
    blog.sh("docker start blog-writer-1")
    blog.check_serves("docker exec blog-db-1")

    # Once it has committed rows, flota keeps it, also after a hang-up. The same command then repairs the stack.
    kept = host.interrupt(f"env WEB=false {TAKE_OVER} blog", "blog", ["Stopping"], signal.SIGHUP)
    assert "flota keeps serving what works of blog" in kept, kept
    assert blog.in_docker(GUARDED) == STOPPED
    print(blog.sh(f"{TAKE_OVER} blog"))
    blog.check_serves("flota exec blog_db")
    blog.let_idle()
    assert shop.sh("flota exec shop_web wget -qO- http://blog_web:8000") == "hello"

    # The printed way back carries the rows that flota's database has committed, and continues after a kill.
    assert f"\n  {HAND_BACK} shop\n" in ending
    plan = host.run("flota stack hand-back --dry-run --format json shop")
    assert plan.returncode == 2
    assert json.loads(plan.stdout)["Refusals"] == []
    shop.wait_for_writes()
    host.interrupt(f"{HAND_BACK} shop", "", ["Copying volume"])
    print(host.sh(f"{HAND_BACK} shop"))
    assert shop.in_docker() == RUNNING
    shop.check_serves("docker exec shop-db-1")
    assert shop.sh("docker exec shop-writer-1 sh -c 'cat /notes/file; stat -c %a /notes'") == "first\nsecond\n3775"
    assert host.sh(f"{HAND_BACK} shop").startswith("Nothing changed")
    shop.let_idle()

    # A unit that runs `down` and then `up` starts nothing either. The way back needs neither containers nor volumes.
    blog.wait_for_writes()
    assert host.run("docker compose down -v && docker compose up -d --no-build", "blog").returncode == 1
    assert host.sh("docker ps -q --filter name=blog") == ""
    assert "run docker compose up -d" in host.sh(f"{HAND_BACK} blog")
    blog.sh("docker compose up -d --no-build --pull never")
    blog.check_serves("docker exec blog-db-1")
