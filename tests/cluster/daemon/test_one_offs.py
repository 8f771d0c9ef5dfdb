"""`run`, `debug`, `forward` and `exec` from a laptop, through a follower, to a worker behind NAT."""

import os
import pty
import re
import signal
import subprocess
import sys
from collections.abc import Iterator
from dataclasses import dataclass
from pathlib import Path

import pytest

from flota.lab import Lab, machine
from tests.certificates import certificate_for
from tests.cluster.daemon.laptop import Laptop, Running, laptop_of
from tests.cluster.labs import lab_up
from tests.cluster.waiting import wait_until
from tests.storm import image

pytestmark = [pytest.mark.xdist_group("one-offs"), pytest.mark.needs("sshd", "ssh")]

CREATE = ("service", "create", "-d", "--no-resolve-image", "--constraint", "node.hostname==w2", "--network", "net")
QUICK = ("--stop-grace-period", "0s", "--update-monitor", "1s", "--label", "com.docker.stack.namespace=shop")
# Port 80 answers with the checksum of its input, after the input's end. Port 81 listens on loopback only.
SERVERS = "httpd -p 127.0.0.1:81 -h /run/secrets; exec nc -ll -p 80 -e /usr/bin/sha256sum"
# Sends `size` MiB, half-closes, and checks the response. With size 0, it resets the connection instead.
CLIENT = """
import hashlib, os, socket, struct, sys
port, size = map(int, sys.argv[1:])
with socket.create_connection(("127.0.0.1", port), 120) as one:
    if not size:
        one.sendall(b"x")
        one.setsockopt(socket.SOL_SOCKET, socket.SO_LINGER, struct.pack("ii", 1, 0))
        sys.exit()
    digest = hashlib.sha256()
    for _ in range(size):
        digest.update(block := os.urandom(1 << 20))
        one.sendall(block)
    one.shutdown(socket.SHUT_WR)
    assert one.makefile().read().split()[0] == digest.hexdigest()
"""


@dataclass
class Scene:
    lab: Lab
    laptop: Laptop

    def ann(self, *argv: str, input: str = "") -> subprocess.CompletedProcess[str]:
        """Run a command as ann, the operator of the stack `shop`."""
        return self.laptop.node.run([*self.laptop.env, "flota", "-c", "ann", *argv], input, 180)

    def root(self, *argv: str) -> str:
        return self.lab.nodes["m2"].flota(*argv)

    def forward(self, context: str, ports: str) -> tuple[Running, str]:
        running = self.laptop.start("-c", context, "forward", "shop_web", ports)
        wait_until(lambda: running.output, "the port is forwarded", 60)
        found = re.match(r"Forwarding 127.0.0.1:(\d+)", running.output)
        assert found, running.output
        return running, found[1]

    def sends(self, port: str, mebibytes: int) -> bool:
        done = self.laptop.node.run([sys.executable, "-c", CLIENT, port, str(mebibytes)], "", 600)
        print(done.stderr)
        return done.returncode == 0


@pytest.fixture(scope="module")
def scene(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Scene]:
    folder = tmp_path_factory.mktemp("laptop")
    with lab_up(3, 2, sites=["home=w2"]) as lab, laptop_of(lab, folder) as laptop:
        scene = Scene(lab, laptop)
        (folder / "key").write_text("hidden")
        scene.root("network", "create", "net")
        scene.root("secret", "create", "key", str(folder / "key"))
        web = ("--name", "shop_web", "--user", "1234:5678", "--env", "COLOUR=red", "--secret", "key")
        scene.root(*CREATE, *QUICK, *web, "busybox", "sh", "-c", SERVERS)
        scene.root(*CREATE, *QUICK, "--name", "shop_db", "--mount", "src=data,dst=/data", "busybox", "false")
        line = scene.root("user", "invite", "ann", "--role", "operator", "--stack", "shop").strip()
        laptop.flota("context", "add", "ann", line, f"tcp://{lab.nodes['m2'].address}")
        laptop.flota("context", "add", "ssh", "ssh://m3")
        scene.root("service", "scale", "shop_web=1")
        yield scene


def test_run_uses_the_services_settings_and_returns_all_output_and_the_exit_status(scene: Scene) -> None:
    script = "echo $COLOUR $(cat /run/secrets/key) $(cat); ping -c1 -W1 shop_web 2>&1 | grep -c bad; seq 30000; exit 7"
    done = scene.ann("run", "-i", "shop_web", "sh", "-c", script, input="typed")
    assert (done.returncode, done.stderr) == (7, "")
    assert done.stdout.splitlines() == ["red hidden typed", "0", *map(str, range(1, 30001))]
    assert "shop_web.run-1" in scene.root("service", "ps", "shop_web")
    assert "hidden" not in scene.root("logs", "shop_web")
    unread = scene.ann("run", "-i", "shop_web", "head", "-n1", input="line\n" * 1_000_000)
    assert (unread.returncode, unread.stdout, unread.stderr) == (0, "line\n", "")
    cut_off = 'flota -c ann run shop_web seq 200000 | head -n1; echo "${PIPESTATUS[0]}"'
    piped = scene.laptop.node.run([*scene.laptop.env, "bash", "-c", cut_off], "", 180)
    assert (piped.stdout, piped.stderr) == ("1\n141\n", "")
    assert "options go before the service" in scene.ann("run", "shop_web", "-it", "sh").stderr
    missing = scene.ann("run", "shop_web", "--", "nonesuch")
    assert missing.returncode == 1
    assert "nonesuch" in missing.stderr


def test_run_has_a_volume_only_while_its_writer_is_stopped(scene: Scene) -> None:
    assert scene.ann("run", "shop_db", "test", "!", "-e", "/data").returncode == 0
    assert "flota service stop shop_db" in scene.ann("run", "--volumes", "shop_db", "true").stderr
    scene.root("service", "stop", "shop_db")
    done = scene.ann("run", "-d", "--volumes", "shop_db", "sh", "-c", "ls -d /data; sleep 600")
    assert done.returncode == 0, done.stderr
    wait_until(lambda: "/data" in scene.root("logs", done.stdout.strip()), "its output is in the log")
    scene.root("service", "start", "-d", "shop_db")
    wait_until(lambda: "shop_db.run-1, which has volume" in scene.root("service", "explain", "shop_db"), "it waits")


def test_debug_shares_the_tasks_processes_network_and_user(scene: Scene) -> None:
    ours, theirs = pty.openpty()
    argv = [*scene.laptop.env, "flota", "-c", "ann", "debug", "shop_web.1", "--image", "busybox"]
    node = scene.laptop.node
    with subprocess.Popen(
        machine.entering(node.pid, argv), stdin=theirs, stdout=theirs, stderr=theirs, env=node.variables()
    ) as process:
        os.close(theirs)
        with open(ours, "r+b", buffering=0) as terminal:
            screen = b""
            while b"$ " not in screen:
                print(screen := screen + terminal.read(4096))
            terminal.write(b"echo $(id -u):$(cat /proc/1/root/run/secrets/key):$(netstat -ltn | grep -c :8); exit 3\n")
            while b"1234:hidden:2" not in screen:
                print(screen := screen + terminal.read(4096))
            assert process.wait(60) == 3
    assert scene.ann("exec", "shop_web.1", "true").returncode == 0


def test_forward_survives_resets_and_task_replacement_and_passes_half_closes(scene: Scene) -> None:
    running, port = scene.forward("ann", "0:80")
    assert scene.sends(port, 0)
    assert scene.sends(port, 16)
    assert running.output.count("\n") == 1
    scene.root("task", "kill", "shop_web.1")
    wait_until(lambda: scene.sends(port, 1), "the next task answers", 90, 1)
    url = f"http://127.0.0.1:{scene.forward('ssh', '0:81')[1]}/key"
    assert scene.laptop.node.exec(["busybox", "wget", "-qO-", url]).stdout == "hidden"
    closed, port = scene.forward("ann", "0:99")
    assert not scene.sends(port, 1)
    wait_until(lambda: "port 99 of task shop_web.1." in closed.output, "the reason is printed")
    assert re.search(r"Forward +shop_web:80 +done", scene.root("audit", "--user", "ann"))


def test_psql_connects_with_tls_twenty_times(scene: Scene) -> None:
    """PostgreSQL resets a connection after TLS has ended."""
    for name in ("m2", "w2"):
        scene.lab.nodes[name].flota("image", "load", "-i", str(image.archive()))
    pem = scene.laptop.directory / "server.pem"
    pem.write_bytes(certificate_for("db"))
    scene.root("secret", "create", "pem", str(pem))
    tls = "-l -c ssl_cert_file=/run/secrets/pem -c ssl_key_file=/run/secrets/pem"
    server = f"initdb -N -A trust /data/pg && exec postgres -D /data/pg -F {tls}"
    flags = "--name=shop_pg", "--secret=source=pem,uid=999,mode=0600", "--health-cmd=psql -l", "--health-interval=1s"
    scene.root(*CREATE, *QUICK, *flags, "--health-start-period=2m", "storm/postgres", "sh", "-c", server)
    scene.root("service", "scale", "shop_pg=1")
    client = "--name=psql", "--replicas=0", "--network=host", "--constraint=node.hostname==m2", "storm/postgres", "sh"
    scene.root("service", "create", "-d", "--no-resolve-image", *client)
    sql = "select ssl from pg_stat_ssl where pid = pg_backend_pid()"
    query = f"psql 'host=127.0.0.1 port=15432 sslmode=require' -Atc '{sql}'"
    m2 = scene.lab.nodes["m2"]
    argv = machine.entering(m2.pid, ["flota", "forward", "shop_pg", "15432:5432"])
    with subprocess.Popen(argv, stdout=subprocess.PIPE, env=m2.variables(), start_new_session=True) as forward:
        try:
            assert forward.stdout is not None
            assert forward.stdout.readline().startswith(b"Forwarding")
            assert scene.root("run", "psql", "sh", "-c", f"for _ in $(seq 20); do {query}; done").split() == ["t"] * 20
        finally:
            os.killpg(forward.pid, signal.SIGKILL)


def test_ctrl_c_reaches_a_command_that_has_a_terminal_but_no_input(scene: Scene) -> None:
    script = "trap 'exit 5' INT; echo ready; while :; do sleep 0.1; done"
    command = scene.laptop.start("-c", "ann", "run", "-t", "shop_web", "sh", "-c", script)
    wait_until(lambda: "ready" in command.output, "the command runs", 60)
    # Signal the child of nsenter: nsenter itself would exit on SIGINT.
    pid = command.process.pid
    os.kill(int(Path(f"/proc/{pid}/task/{pid}/children").read_text()), signal.SIGINT)
    assert command.process.wait(60) == 5


@pytest.mark.parametrize("words", ["debug stalled.1 --image busybox -- yes", "exec -t stalled.1 yes"])
def test_a_client_that_does_not_read_does_not_block_task_removal(scene: Scene, words: str) -> None:
    """The client stalls as with `| less`. A PID namespace ends only when all its processes are reaped."""
    scene.root(*CREATE, *QUICK, "--name=stalled", "busybox", "sleep", "1d")
    scene.root("service", "scale", "stalled=1")
    m2, w2 = scene.lab.nodes["m2"], scene.lab.nodes["w2"]
    argv = machine.entering(m2.pid, ["flota", *words.split(), "y" * 4000])
    with subprocess.Popen(
        argv, stdin=subprocess.DEVNULL, stdout=subprocess.PIPE, env=m2.variables(), start_new_session=True
    ) as client:
        try:
            written = [""]

            def is_blocked() -> bool:
                written.append(w2.exec(["sh", "-c", "grep wchar /proc/$(busybox pidof yes)/io"], check=False).stdout)
                return bool(written[-1]) and written[-1] == written[-2]

            wait_until(is_blocked, "all buffers are full", 120, 1)
            scene.root("service", "rm", "stalled")
            wait_until(lambda: w2.exec(["busybox", "pidof", "yes"], check=False).returncode, "it is reaped", 30)
            wait_until(lambda: "stalled" not in scene.root("node", "ps", "w2"), "the task is gone", 30)
        finally:
            os.killpg(client.pid, signal.SIGKILL)


def test_a_command_is_killed_instead_of_seeing_eof_when_its_client_dies(scene: Scene) -> None:
    argv = [*scene.laptop.env, "flota", "-c", "ssh", "run", "-i", "shop_web", "sh", "-c", "echo reading; cat"]
    node = scene.laptop.node
    with subprocess.Popen(
        machine.entering(node.pid, argv),
        stdin=subprocess.PIPE,
        stdout=subprocess.PIPE,
        env=node.variables(),
        start_new_session=True,
    ) as process:
        assert process.stdout is not None
        assert process.stdout.readline() == b"reading\n"
        os.killpg(process.pid, signal.SIGKILL)
    killed = r"shop_web\.run-1.*SIGKILL"
    wait_until(lambda: re.search(killed, scene.root("service", "ps", "--no-trunc", "shop_web")), "it is killed", 60, 1)


def test_run_and_forward_survive_a_leader_failover(scene: Scene) -> None:
    _, port = scene.forward("ann", "0:80")
    script = "echo before; until [ -e /tmp/go ]; do echo waiting; sleep 0.5; done; echo after"
    command = scene.laptop.start("-c", "ann", "run", "shop_web", "sh", "-c", script)
    wait_until(lambda: "before" in command.output, "the command runs", 60)
    assert re.search(r"m1 .*Leader", scene.root("node", "ls"))
    scene.laptop.servers["m1"].close()
    scene.lab.kill("m1")
    wait_until(lambda: "waiting" in command.output.partition("reconnecting")[2], "it is attached again", 90)
    wait_until(lambda: scene.sends(port, 1), "a new connection works", 60, 1)
    scene.root("exec", "shop_web.run-1", "touch", "/tmp/go")
    assert command.process.wait(60) == 1
    assert "after\nflota: the command ended with status 0, but the connection to it was interrupted" in command.output
