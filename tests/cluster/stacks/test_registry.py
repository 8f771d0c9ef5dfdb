"""The example registry: built and deployed by one command, with TLS, a password and persistent images."""

import re
import shutil
import subprocess
import tarfile
from collections.abc import Callable
from pathlib import Path

import pytest

from flota.lab import Lab
from flota.lab.lab import LabNode
from tests.cluster.swarm import LabSwarm
from tests.cluster.waiting import wait_until

EXAMPLE = Path(__file__).resolve().parents[3] / "stacks/examples/registry"
PROGRAMS = ("docker-registry", "openssl", "perl")
ORIGIN = """cat >/tmp/c.yml <<END
version: 0.1
storage: {filesystem: {rootdirectory: /tmp/images}}
http: {addr: ":5000"}
END
exec docker-registry serve /tmp/c.yml"""
NAME = "localhost:5000/shop/box:1"

pytestmark = [
    pytest.mark.timeout(600),
    pytest.mark.needs("docker-registry"),
]


def debian(target: Path) -> None:
    """Pack this machine's programs as the Dockerfile's base image, so that nothing needs to be installed."""
    said = "".join(
        subprocess.run(["ldd", shutil.which(name)], capture_output=True, text=True, check=True).stdout
        for name in PROGRAMS
    )
    with tarfile.open(target, "w") as archive:
        for name in PROGRAMS:
            archive.add(Path(shutil.which(name)).resolve(), f"usr/bin/{name}")
        for library in sorted(set(re.findall(r"(/\S+) \(0x", said))):
            archive.add(Path(library).resolve(), library.lstrip("/"))
        archive.add(Path("/etc/ssl/openssl.cnf").resolve(), "usr/lib/ssl/openssl.cnf")


def test_one_command_deploys_a_working_registry(make_lab: Callable[..., Lab], tmp_path: Path) -> None:
    lab = make_lab(managers=1, workers=1)
    m1, w1 = lab.nodes["m1"], lab.nodes["w1"]
    debian(tmp_path / "programs.tar")
    m1.flota("image", "import", str(tmp_path / "programs.tar"), "programs")
    (tmp_path / "Dockerfile").write_text(
        "FROM busybox\nCOPY --from=programs / /\nRUN echo '#!/bin/sh' >/usr/bin/apt-get; chmod +x /usr/bin/apt-get\n"
    )
    m1.flota("image", "build", "-t", "debian:bookworm-slim", str(tmp_path))

    folder = shutil.copytree(EXAMPLE, tmp_path / "registry")
    (folder / ".env").write_text("REGISTRY_PASSWORD=not guessed\n")
    deploy = ("stack", "deploy", "--build", "-c", str(folder / "compose.yml"), "registry")
    m1.flota(*deploy, timeout=200)
    assert "Nothing changed" in m1.flota(*deploy), "unchanged files give the same image"

    def flota(node: LabNode, *words: str, person: str = "one") -> str:
        done = node.exec(["env", f"DOCKER_CONFIG={tmp_path / person}", "flota", *words], check=False)
        return done.stdout + done.stderr

    def refused() -> bool:
        return "does not take these credentials" in flota(w1, "login", "-u", "registry", "-p", "x", "localhost:5000")

    wait_until(refused, "it answers, and wants its password", step=0.5)
    assert "Login Succeeded" in flota(w1, "login", "-u", "registry", "-p", "not guessed", "localhost:5000")
    flota(w1, "image", "tag", "busybox", NAME)
    pushed = flota(w1, "image", "push", NAME)
    assert "sha256:" in pushed
    assert "localhost:5000" in flota(m1, "image", "pull", NAME, person="other"), "not without the password"

    m1.flota("service", "update", "--force", "registry_registry")
    create = ("service", "create", "--name", "box", "--mode", "global", "--with-registry-auth", "-d", NAME)
    assert "Warning" not in flota(m1, *create, "sleep", "1000")
    with LabSwarm(lab) as swarm:
        wait_until(lambda: len(swarm.running("box")) == 2, "both nodes have it from there")

    # A second registry without TLS, and a mirror of it.
    quick = ("--update-monitor", "100ms", "--stop-grace-period", "1s")
    m1.flota(
        "service", "create", "--name", "origin", "-p", "5002:5000", *quick, "flota-registry:2.8", "sh", "-c", ORIGIN
    )
    flota(w1, "image", "tag", "busybox", "localhost:5002/shop/far:1")
    assert "sha256:" in flota(w1, "image", "push", "localhost:5002/shop/far:1")
    (folder / ".env").write_text(f"REGISTRY_PASSWORD=not guessed\nMIRROR_OF=http://{w1.address}:5002\n")
    m1.flota(*deploy, "--profile", "mirror", timeout=200)
    m1.flota("service", "rm", "box")

    def mirrored() -> bool:
        return "sha256:" in flota(m1, "image", "pull", "localhost:5001/shop/far:1")

    wait_until(mirrored, "the mirror has what the other one has", step=0.5)
    m1.flota("service", "rm", "origin")
    m1.flota("image", "rm", "localhost:5001/shop/far:1")
    assert mirrored(), "it keeps it"
