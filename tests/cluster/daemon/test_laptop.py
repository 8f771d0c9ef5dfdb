"""From a machine outside the swarm, over real SSH and by an invitation, through a rotation and a manager's death."""

import shutil
import sys
from collections.abc import Callable
from contextlib import ExitStack
from pathlib import Path

import pytest

from flota.lab import Lab
from tests.cluster.backups.servers import sshd
from tests.cluster.waiting import wait_until


@pytest.mark.soak
@pytest.mark.needs("sshd", "ssh")
def test_contexts_outlast_a_rotation_and_a_manager(make_lab: Callable[..., Lab], tmp_path: Path) -> None:
    lab = make_lab(managers=3, workers=1)
    m1, m2, m3, outside = (lab.nodes[name] for name in ("m1", "m2", "m3", "w1"))
    outside.flota("swarm", "leave")
    m1.flota("node", "rm", "--force", "w1")
    programs = Path(sys.executable).parent
    config = f"StrictHostKeyChecking accept-new\nUserKnownHostsFile {tmp_path}/known\nPort 2222\nUser root\n"
    config += "".join(
        f"Host {node.name}\n HostName {node.address}\n IdentityFile {tmp_path}/{node.name}/user\n" for node in (m1, m2)
    )
    (tmp_path / "config").write_text(config)
    # ssh finds the user's configuration through /etc/passwd, not through HOME.
    (tmp_path / "ssh").write_text(f'#!/bin/sh\nexec {shutil.which("ssh")} -F {tmp_path}/config "$@"\n')
    (tmp_path / "ssh").chmod(0o755)

    def laptop(*argv: str, check: bool = True) -> str:
        variables = [f"XDG_CONFIG_HOME={tmp_path}/home", f"PATH={tmp_path}:{programs}:/usr/bin:/bin"]
        done = outside.exec(["env", *variables, "flota", *argv], check=check)
        return (done.stdout if check else done.stderr).strip()

    with ExitStack() as first, ExitStack() as second:
        for node, servers in ((m1, first), (m2, second)):
            (tmp_path / node.name).mkdir()
            servers.enter_context(sshd(node, tmp_path / node.name))
            key = tmp_path / node.name / "user.pub"
            key.write_text(
                f'command="echo Welcome; PATH={programs}:$PATH; eval $SSH_ORIGINAL_COMMAND" {key.read_text()}'
            )
        laptop("context", "add", "--use", "root", "ssh://m1", "ssh://m2")
        assert "is for a node itself" in laptop("swarm", "leave", "--force", check=False)
        laptop("service", "create", "-d", "--name", "web", "busybox", "sh", "-c", "echo hello; sleep 600")
        # Through a follower, so that the invitation is passed on.
        line = laptop("user", "invite", "ann", "--role", "viewer")
        laptop("context", "add", "ann", line, f"tcp://{m3.address}")
        laptop("swarm", "ca", "--rotate", "--quiet")
        certificate = tmp_path / "home/flota/contexts/ann/cert.pem"
        before = certificate.read_bytes()
        assert laptop("-c", "ann", "whoami", "--format", "{{.User}} {{.Role}}") == "ann viewer"
        assert certificate.read_bytes() != before
        wait_until(lambda: laptop("-c", "ann", "logs", "--raw", "web") == "hello", "the service logs")
        assert "busybox" in laptop("-c", "ann", "image", "ls", "--node", "m2")

        first.close()
        lab.kill("m1")
        wait_until(lambda: "Leader" in m2.flota("node", "ls", "--filter", "name=m2", "--filter", "name=m3"), "a leader")
        assert laptop("whoami", "--format", "{{.Host}}") == "ssh://m2"
        # The dead manager first.
        stored = tmp_path / "home/flota/contexts/ann/context.json"
        stored.write_text(stored.read_text().replace(m3.address, m1.address, 1))
        wait_until(lambda: "manager m1 is unreachable" in laptop("-c", "ann", "status"), "status names the dead one")
    calls = m2.flota("audit", "--user", "ann", "--format", "{{.Call}}").split()
    assert {"AcceptInvitation", "RenewCertificate"} <= set(calls)
