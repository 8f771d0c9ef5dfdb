"""Docker's command line on another machine: contexts over SSH and over mutual TLS."""

import re
import shlex
import subprocess
import sys
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from pathlib import Path

import pytest

from flota.lab import Lab, machine
from flota.lab.busybox import write_archive
from tests.cluster.docker_api.certificates import write_certificates
from tests.cluster.docker_api.transcripts import DEBIAN, Machines
from tests.cluster.waiting import wait_until

SSHD = DEBIAN.parents[1] / "ssh/sshd"
DOCKER_SOCKET = "/var/run/docker.sock"

pytestmark = [
    pytest.mark.needs("docker"),
]


@pytest.fixture
def lab(make_lab: Callable[..., Lab], tmp_path: Path) -> Lab:
    """A machine whose daemon serves Docker's default socket, and mutual TLS for remote clients."""
    tls = tmp_path / "tls"
    listening = f"--docker-listen=0.0.0.0:2376 --docker-tls-dir={tls} --docker-socket={DOCKER_SOCKET}"
    # The certificates need the machine's address, which is known only after boot, so the daemon waits for them.
    wait = f"until [ -e {tls}/cert.pem ]; do sleep 0.05; done"
    daemon = f"{wait}; exec flota daemon --state-dir=/run/state {listening}"
    lab = make_lab(managers=1, workers=0, command=["/bin/sh", "-c", daemon])
    write_certificates(tls, lab.nodes["m1"].address)
    run_directory = lab.nodes["m1"].run_directory
    wait_until(lambda: (run_directory / "docker.sock").is_symlink(), "a daemon")
    lab.nodes["m1"].flota("swarm", "init")
    return lab


@contextmanager
def sshd(lab: Lab, scratch: Path) -> Iterator[Path]:
    """Run sshd on m1 with Debian's `docker` on the PATH. Yield a directory with an `ssh` wrapper that can log in."""
    scratch.mkdir()
    for name in ("host", "user"):
        subprocess.run(["ssh-keygen", "-q", "-t", "ed25519", "-N", "", "-f", scratch / name], check=True)
    (scratch / "accounts").write_text("root:x:0:0:root:/root:/bin/sh\nsshd:x:100:65534::/run/sshd:/usr/sbin/nologin\n")
    (scratch / "shadow").write_text("root:*:19000:0:99999:7:::\n")
    (scratch / "sshd_config").write_text(
        f"HostKey {scratch}/host\nAuthorizedKeysFile {scratch}/user.pub\nStrictModes no\nPidFile /run/sshd/pid\n"
        f"SetEnv PATH={DEBIAN.parent}:/usr/bin:/bin\n"
    )
    (scratch / "bin").mkdir()
    (scratch / "bin/ssh").write_text(
        f"#!/bin/sh\nexec /usr/bin/ssh -F none -i {scratch}/user -o StrictHostKeyChecking=no "
        f'-o UserKnownHostsFile={scratch}/known "$@"\n'
    )
    (scratch / "bin/ssh").chmod(0o755)
    # A private mount namespace keeps this machine's accounts unchanged.
    serve = (
        f"mkdir -p /run/sshd && mount --bind {scratch}/accounts /etc/passwd "
        f"&& mount --bind {scratch}/shadow /etc/shadow && exec {SSHD} -D -e -f {scratch}/sshd_config"
    )
    command = ["unshare", "--mount", "--propagation=private", "/bin/sh", "-c", serve]
    process = subprocess.Popen(machine.entering(lab.nodes["m1"].pid, command), stderr=subprocess.PIPE, text=True)
    try:
        assert process.stderr is not None
        wait_until(lambda: "listening on 0.0.0.0" in process.stderr.readline(), "an sshd", step=0)
        yield scratch / "bin"
    finally:
        lab.nodes["m1"].exec(["sh", "-c", "kill $(cat /run/sshd/pid)"], check=False)
        process.communicate()


@pytest.mark.needs("sshd", "ssh")
def test_a_context_over_ssh(lab: Lab, tmp_path: Path) -> None:
    machines = Machines(lab, DEBIAN, "docker.sock", tmp_path)
    with sshd(lab, tmp_path / "ssh") as programs:
        far = f"env -u DOCKER_HOST PATH={programs}:$PATH docker"
        create = f"{far} context create far --docker host=ssh://root@{lab.nodes['m1'].address}"
        assert machines.run("m1", create)[0] == "far"
        assert machines.run("m1", f"{far} --context far node ls --format '{{{{.Hostname}}}} {{{{.Status}}}}'") == [
            "m1 Ready"
        ]
        assert machines.run("m1", f"printf shown | {far} --context far config create page - | wc -w") == ["1"]
        assert machines.run("m1", f"{far} --context far config ls --format '{{{{.Name}}}}'") == ["page"]


def test_a_context_over_mutual_tls(lab: Lab, tmp_path: Path) -> None:
    machines = Machines(lab, DEBIAN, "docker.sock", tmp_path)
    address, tls = lab.nodes["m1"].address, tmp_path / "tls"
    far = "env -u DOCKER_HOST docker"
    files = f"ca={tls}/ca.pem,cert={tls}/cert.pem,key={tls}/key.pem"
    assert machines.run("m1", f"{far} context create far --docker host=tcp://{address}:2376,{files}")[0] == "far"
    assert machines.run("m1", f"{far} --context far node ls --format '{{{{.Hostname}}}} {{{{.Status}}}}'") == [
        "m1 Ready"
    ]
    # A client without a certificate is refused.
    answer = machines.run("m1", f"{far} --tlsverify --tlscacert {tls}/ca.pem -H tcp://{address}:2376 node ls")
    assert len(answer) == 1
    assert answer[0].startswith("error during connect")


def test_a_users_context_enforces_the_users_role(make_lab: Callable[..., Lab], tmp_path: Path) -> None:
    """Uses the command that `flota user create` prints. The managers also authorize calls on the local node."""
    daemon = "exec flota daemon --state-dir=/run/state --docker-listen=0.0.0.0:2376"
    lab = make_lab(managers=1, workers=0, command=["/bin/sh", "-c", daemon])
    m1 = lab.nodes["m1"]
    wait_until(lambda: m1.exec(["flota", "info"], check=False).returncode == 0, "a daemon")
    m1.flota("swarm", "init")
    write_archive(tmp_path / "busybox.tar")
    m1.flota("image", "load", "-i", str(tmp_path / "busybox.tar"))
    machines = Machines(lab, DEBIAN, "docker.sock", tmp_path)
    for user, role in (("val", "viewer"), ("otto", "operator"), ("pia", "operator"), ("ann", "admin")):
        created = m1.exec(["flota", "user", "create", user, str(tmp_path / user), "--role", role])
        assert created.stdout == f"{tmp_path / user}\n"
        assert machines.run("m1", f"env -u DOCKER_HOST {created.stderr.splitlines()[-1].strip()}")[0] == user

    def ask(user: str, line: str) -> str:
        return "\n".join(machines.run("m1", f"env -u DOCKER_HOST docker --context {user} {line}"))

    assert ask("val", "node ls --format '{{.Hostname}} {{.Status}}'") == "m1 Ready"
    assert "user val is viewer: creating a container needs the role admin" in ask("val", "run busybox true")
    assert "user val is viewer: creating a service needs the role operator" in ask("val", "service create busybox")
    m1.flota(
        "service", "create", "-d", "--name=agent", "--replicas=0", "--mount=type=bind,src=/srv,dst=/srv", "busybox"
    )
    assert ask("otto", "service scale -d agent=1") == "agent scaled to 1"
    assert "so a change of env needs the role admin" in ask("otto", "service update -d --env-add A=1 agent")
    m1.flota("run", "-d", "agent", "echo", "hunter2")
    assert "hunter2" in ask("otto", "container inspect agent.run-1")
    assert ask("val", "container inspect --format '{{.Path}} {{.Args}}' agent.run-1") == "<hidden> []"
    m1.flota("user", "update", "pia", "--stack", "pr-*", "--max-cpus", "1")
    preview = tmp_path / "preview.yml"
    preview.write_text("version: '3'\nservices: {web: {image: busybox, deploy: {replicas: 0}}}")
    assert "may change only the stacks pr-*" in ask("pia", f"stack deploy -c {preview} production")
    assert "Creating service pr-1_web" in ask("pia", f"stack deploy -c {preview} pr-1")
    assert ask("pia", "service update -d --reserve-cpu 0.5 --replicas 2 pr-1_web") == "pr-1_web"
    assert "would reserve 1.5 CPUs, and the quota is 1" in ask("pia", "service scale -d pr-1_web=3")
    assert ask("pia", "service rm pr-1_web") == "pr-1_web"
    assert ask("otto", "service rm agent") == "agent"
    ask("ann", "volume create -o type=cifs -o device=//127.0.0.1/a -o o=password=hunter2 share")
    share = "src=share,dst=/a,volume-opt=type=cifs,volume-opt=device=//127.0.0.1/a,volume-opt=o=password=hunter2"
    collector = "--log-driver loki --log-opt loki-url=http://a:hunter2@127.0.0.1:9/"
    ask("ann", f"create --name mounting --mount {share} {collector} busybox")
    for line, count in (("volume inspect share", 1), ("inspect mounting", 2)):
        assert (ask("ann", line).count("hunter2"), ask("otto", line).count("(hidden)")) == (count, count), line
    assert ask("ann", "run --rm busybox echo heard") == "heard"
    ask("ann", "run -d --name long busybox sleep 1000")
    assert "user val is viewer: running a command in a container needs the role admin" in ask("val", "exec long id")
    assert "user val is viewer: copying files from a container needs the role admin" in ask(
        "val", "cp long:/etc/passwd -"
    )
    with machines.begin(
        "m1", "env -u DOCKER_HOST docker --context ann exec long sh -c 'echo in; sleep 99; :'"
    ) as shell:
        assert shell.stdout is not None
        assert shell.stdout.readline() == "in\n"
        # The client rounds --until down to a whole second, so "0s" would miss the newest events.
        for line, harmless in ("top long", "sleep"), ("events --since 10m --until=-1s", "exec_start"):
            assert "echo in" in ask("ann", line)
            seen = ask("val", line)
            assert (harmless in seen, "echo in" in seen) == (True, False), seen
        assert "options of ps can show command lines" in ask("val", "top long aux")
        m1.flota("user", "rm", "ann")
        shell.wait(20)
    assert "user ann was removed" in ask("ann", "ps")
    assert ask("val", "ps --format '{{.Names}}'") == "long"

    def recorded() -> str:
        return m1.flota("audit", "--user=ann", "--format", "{{.Call}} {{.Address}} {{.Subject}}")

    wait_until(lambda: "ExecIn" in recorded(), "the exec's record", 20, 0.2)
    assert re.search(r"^ExecIn [\d.]+ \w+$", recorded(), re.MULTILINE), recorded()


def test_an_existing_docker_socket_is_not_replaced(lab: Lab) -> None:
    node = lab.nodes["m1"]
    other = ["flota", "daemon", "--state-dir=/run/b", "--run-dir=/run/b/run", f"--docker-socket={DOCKER_SOCKET}"]
    refused = node.exec(other, check=False)
    assert refused.returncode != 0
    assert f"invalid --docker-socket '{DOCKER_SOCKET}': it exists already" in refused.stderr
    assert node.exec(["readlink", DOCKER_SOCKET]).stdout == "/run/flota/docker.sock\n"
    assert shlex.split(node.exec(["flota", "node", "ls", "-q"]).stdout)


def test_the_headers_of_a_remote_request_have_a_megabyte_together(lab: Lab, tmp_path: Path) -> None:
    script = """
import http.client, ssl, sys
address, tls = sys.argv[1:]
context = ssl.create_default_context(cafile=f"{tls}/ca.pem")
context.verify_flags &= ~ssl.VERIFY_X509_STRICT
context.load_cert_chain(f"{tls}/cert.pem", f"{tls}/key.pem")
for count in (1, 4):
    connection = http.client.HTTPSConnection(address, 2376, context=context)
    try:
        connection.request("GET", "/_ping", headers={f"X-{n}": "x" * (1 << 20) for n in range(count)})
        print(connection.getresponse().status == 200)
    except OSError:
        print(False)
"""
    node = lab.nodes["m1"]
    answer = node.exec([sys.executable, "-c", script, node.address, str(tmp_path / "tls")])
    assert answer.stdout.split() == ["True", "False"]
