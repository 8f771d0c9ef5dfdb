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
class LabWithLaptop:
    lab: Lab
    laptop: Laptop

    def ann(self, *argv: str, input: str = "") -> subprocess.CompletedProcess[str]:
        """Run a command as ann, the operator of the stack `shop`."""
        return self.laptop.node.run([*self.laptop.env, "flota", "-c", "ann", *argv], input, 180)

    def root(self, *argv: str) -> str:
        return self.lab.nodes["m2"].flota(*argv)

    def forward(self, context: str, ports: str) -> tuple[Running, str]:
        running = self.laptop.start("-c", context, "forward", "shop_web", *ports.split())
        wait_until(lambda: running.output, "the port is forwarded", 60)
        found = re.match(r"Forwarding 127.0.0.1:(\d+)", running.output)
        assert found, running.output
        return running, found[1]

    def sends(self, port: str, mebibytes: int) -> bool:
        done = self.laptop.node.run([sys.executable, "-c", CLIENT, port, str(mebibytes)], "", 600)
        print(done.stderr)
        return done.returncode == 0


@pytest.fixture(scope="module")
def scene(tmp_path_factory: pytest.TempPathFactory) -> Iterator[LabWithLaptop]:
    folder = tmp_path_factory.mktemp("laptop")
    with lab_up(3, 2, sites=["home=w2"]) as lab, laptop_of(lab, folder) as laptop:
        scene = LabWithLaptop(lab, laptop)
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


def test_run_uses_the_services_settings_and_returns_all_output_and_the_exit_status(scene: LabWithLaptop) -> None:
    script = "echo $COLOUR $(cat /run/secrets/key) $(cat); ping -c1 -W1 shop_web 2>&1 | grep -c bad; seq 30000; exit 7"
    done = scene.ann("run", "-i", "shop_web", "sh", "-c", script, input="typed")
    assert (done.returncode, done.stderr) == (7, "")
    assert done.stdout.splitlines() == ["red hidden typed", "0", *map(str, range(1, 30001))]
    assert "shop_web.run-1" in scene.root("service", "ps", "shop_web")
    assert "hidden" not in scene.root("logs", "shop_web")
    unread = scene.ann("run", "-i", "shop_web", "head", "-n1", input="line\n" * 1_000_000)
    assert (unread.returncode, unread.stdout, unread.stderr) == (0, "line\n", "")
    assert "options go before the service" in scene.ann("run", "shop_web", "-it", "sh").stderr


@pytest.mark.parametrize("words", ["exec", "run", "debug --image busybox"])
def test_exec_run_and_debug_share_their_options_and_exit_statuses(scene: LabWithLaptop, words: str) -> None:
    script = "echo $COLOUR $(id -u) $PWD; seq 200000"
    cut_off = f"flota -c ann {words} -e COLOUR=blue -u 0 -w /tmp shop_web -- sh -c '{script}' | head -n1"
    piped = scene.laptop.node.run([*scene.laptop.env, "bash", "-o", "pipefail", "-c", cut_off], "", 180)
    assert (piped.returncode, piped.stdout, piped.stderr) == (141, "blue 0 /tmp\n", "")
    missing = scene.ann(*words.split(), "shop_web", "--", "nonesuch")
    assert missing.returncode == 127
    assert "nonesuch" in missing.stderr
    assert scene.ann(*words.split(), "shop_web", "/etc/passwd").returncode == 126


def test_run_names_the_images_entrypoint_and_can_replace_it(scene: LabWithLaptop, tmp_path: Path) -> None:
    (tmp_path / "Dockerfile").write_text('FROM busybox:latest\nENTRYPOINT ["echo", "got"]\n')
    scene.lab.nodes["w2"].flota("image", "build", "-t", "wrapped", str(tmp_path))
    scene.root(*CREATE, *QUICK, "--name=shop_wrapped", "--replicas=0", "wrapped")
    done = scene.ann("run", "shop_wrapped", "pwd")
    assert done.stdout == "got pwd\n"
    assert "the entrypoint `echo got` gets the command as arguments" in done.stderr
    done = scene.ann("run", "--entrypoint", "", "shop_wrapped", "pwd")
    assert (done.stdout, done.stderr) == ("/\n", "")


def test_cp_copies_a_tree_there_and_back(scene: LabWithLaptop) -> None:
    tree, back, content = scene.laptop.directory / "tree", scene.laptop.directory / "back", os.urandom(3_000_001)
    tree.mkdir()
    (tree / "large").write_bytes(content)
    (tree / "link").symlink_to("large")
    for paths in (str(tree), "shop_web:/tmp/new"), ("shop_web.1:/tmp/new", str(back)):
        done = scene.ann("cp", *paths)
        assert (done.returncode, done.stderr) == (0, "")
    assert ((back / "link").readlink(), (back / "large").read_bytes()) == (Path("large"), content)
    assert "Read-only file system" in scene.ann("cp", str(tree / "large"), "shop_web:/run/secrets/key").stderr
    # Following this link needs CAP_SYS_PTRACE.
    assert scene.ann("cp", "shop_web:/proc/1/root/etc/passwd", str(back)).returncode == 1


def test_run_has_a_volume_only_while_its_writer_is_stopped(scene: LabWithLaptop) -> None:
    tidy = scene.ann("run", "shop_db", "sh", "-c", "mkdir /data/a && echo row >/data/a/b && rm /data/a/b")
    assert (tidy.returncode, tidy.stderr) == (0, "")
    left = scene.ann("run", "shop_db", "sh", "-c", "echo row >/data/rows")
    assert (left.returncode, "--volumes mounts volume data" in left.stderr) == (0, True)
    (saved,) = re.findall(r"shop_db\.saved-[\w-]+", left.stderr)
    wait_until(lambda: saved in scene.root("volume", "ls"), "the node reports the volume")
    assert "flota service stop shop_db" in scene.ann("run", "--volumes", "shop_db", "true").stderr
    scene.root("service", "stop", "shop_db")
    assert scene.ann("run", "--volumes", "shop_db.1", "ls", "-d", "/data").stdout == "/data\n"
    done = scene.ann("run", "-d", "--volumes", "shop_db", "sh", "-c", "ls -d /data; sleep 600")
    assert done.returncode == 0, done.stderr
    wait_until(lambda: "/data" in scene.root("logs", done.stdout.strip()), "its output is in the log")
    scene.root("service", "start", "-d", "shop_db")
    wait_until(lambda: "shop_db.run-1, which has volume" in scene.root("service", "explain", "shop_db"), "it waits")


def test_debug_shares_the_tasks_processes_network_and_user(scene: LabWithLaptop) -> None:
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


def test_forward_survives_resets_and_task_replacement_and_passes_half_closes(scene: LabWithLaptop) -> None:
    running, port = scene.forward("ann", "0:80")
    assert scene.sends(port, 0)
    assert scene.sends(port, 16)
    assert running.output.count("\n") == 1
    scene.root("task", "kill", "shop_web.1")
    wait_until(lambda: scene.sends(port, 1), "the next task answers", 90, 1)
    scene.forward("ssh", "--address=127.0.0.1,127.0.0.2 :80 8081:81")
    url = "http://127.0.0.2:8081/key"
    assert scene.laptop.node.exec(["busybox", "wget", "-qO-", url]).stdout == "hidden"
    closed, port = scene.forward("ann", "0:99")
    assert not scene.sends(port, 1)
    wait_until(lambda: "port 99 of task shop_web.1." in closed.output, "the reason is printed")
    assert re.search(r"Forward +shop_web:80 +done", scene.root("audit", "--user", "ann"))


def test_psql_connects_with_tls_twenty_times(scene: LabWithLaptop) -> None:
    """PostgreSQL resets a connection after TLS has ended."""
    m2 = scene.lab.nodes["m2"]
    scene.lab.nodes["w2"].flota("image", "load", "-i", str(image.archive()))
    pem = scene.laptop.directory / "server.pem"
    pem.write_bytes(certificate_for("db"))
    scene.root("secret", "create", "pem", str(pem))
    tls = "-l -c ssl_cert_file=/run/secrets/pem -c ssl_key_file=/run/secrets/pem"
    server = f"initdb -N -A trust /data/pg && exec postgres -D /data/pg -F {tls}"
    flags = "--name=shop_pg", "--secret=source=pem,uid=999,mode=0600", "--health-cmd=psql -l", "--health-interval=1s"
    scene.root(*CREATE, *QUICK, *flags, "--health-start-period=2m", "storm/postgres", "sh", "-c", server)
    scene.root("service", "scale", "shop_pg=1")
    client = "--name=psql", "--replicas=0", "--network=host", "--constraint=node.hostname==w2", "storm/postgres", "sh"
    scene.root("service", "create", "-d", "--no-resolve-image", *client)
    sql = "select ssl from pg_stat_ssl where pid = pg_backend_pid()"
    query = f"psql 'host={m2.address} port=15432 sslmode=require' -Atc '{sql}'"
    argv = machine.entering(m2.pid, ["flota", "forward", f"--address={m2.address}", "shop_pg", "15432:5432"])
    with subprocess.Popen(argv, stdout=subprocess.PIPE, env=m2.variables(), start_new_session=True) as forward:
        try:
            assert forward.stdout is not None
            assert forward.stdout.readline().startswith(b"Forwarding")
            assert scene.root("run", "psql", "sh", "-c", f"for _ in $(seq 20); do {query}; done").split() == ["t"] * 20
        finally:
            os.killpg(forward.pid, signal.SIGKILL)
    # Its health check would run every second beside the other tests.
    scene.root("service", "rm", "shop_pg")


def test_ctrl_c_reaches_a_command_that_has_a_terminal_but_no_input(scene: LabWithLaptop) -> None:
    script = "trap 'exit 5' INT; echo ready; while :; do sleep 0.1; done"
    command = scene.laptop.start("-c", "ann", "run", "-t", "shop_web", "sh", "-c", script)
    wait_until(lambda: "ready" in command.output, "the command runs", 60)
    os.kill(command.process.pid, signal.SIGINT)
    assert command.process.wait(60) == 5


@pytest.mark.parametrize("words", ["debug stalled.1 --image busybox -- yes", "exec -t stalled.1 yes"])
def test_a_client_that_does_not_read_does_not_block_task_removal(scene: LabWithLaptop, words: str) -> None:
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


def test_a_command_is_killed_instead_of_seeing_eof_when_its_client_dies(scene: LabWithLaptop) -> None:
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
    killed = r"shop_web\.run-\d.*SIGKILL"
    wait_until(lambda: re.search(killed, scene.root("service", "ps", "--no-trunc", "shop_web")), "it is killed", 60, 1)


def test_run_and_forward_survive_a_leader_failover(scene: LabWithLaptop) -> None:
    _, port = scene.forward("ann", "0:80")
    script = "echo before $(hostname); until [ -e /tmp/go ]; do echo waiting $((n += 1)); sleep 0.1; done; echo after"
    command = scene.laptop.start("-c", "ann", "run", "shop_web", "sh", "-c", script)
    wait_until(lambda: "before" in command.output, "the command runs", 60)
    cut_off = scene.laptop.start("-c", "ann", "exec", "shop_web", "sh", "-c", "echo before; sleep 600")
    wait_until(lambda: "before" in cut_off.output, "the exec runs", 60)
    assert re.search(r"m1 .*Leader", scene.root("node", "ls"))
    scene.laptop.servers["m1"].close()
    scene.lab.kill("m1")
    wait_until(lambda: "waiting" in command.output.partition("reconnecting")[2], "it is attached again", 90)
    wait_until(lambda: scene.sends(port, 1), "a new connection works", 60, 1)
    scene.root("exec", command.output.split()[1], "touch", "/tmp/go")
    assert command.process.wait(60) == 0
    numbers = [int(one) for one in re.findall(r"waiting (\d+)", command.output)]
    assert numbers == list(range(1, len(numbers) + 1))
    assert cut_off.process.wait(60) == 125
    assert "the connection to the task was lost" in cut_off.output
