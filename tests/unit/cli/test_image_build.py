"""`flota image build`: the build context and options that are sent to the node."""

import io
import os
import stat
import tarfile
from pathlib import Path

import pytest

from flota.client.errors import ClientError
from flota.client.images.build_context import Ignored, tar_of
from tests.unit.cli.conftest import Flota
from tests.unit.cli.daemon import Daemon


@pytest.mark.parametrize(
    ("lines", "left_out", "kept"),
    [
        (["*.log"], ["a.log"], ["b/a.log", "a.logs"]),
        (["**/*.log"], ["a.log", "b/c/a.log"], ["log"]),
        (["/build/", "# build2"], ["build", "build/x/y"], ["build2", "x/build"]),
        (["*", "!src", "src/*.tmp"], ["a", "src/x.tmp"], ["src", "src/a/b"]),
        (["a?c", "[x-z]1", r"\*"], ["abc", "y1", "*"], ["ac", "a/c", "a1"]),
        (["docs/**", "!docs/**/README.md"], ["docs/a", "docs/b/c"], ["docs/b/README.md", "docs/README.md"]),
        ([".", "", " "], [], ["a"]),
        (["**.log"], ["a\nb.log", "a\nb/c.log"], ["a.log\n"]),
        (["a**z", "**.log", "**/x*"], ["a/b/z", "ab/z", "b.log", "b/c.log", "b/x1"], ["abz", "ax"]),
        ([r"[\]^\-]", "v[^1-3]", "a.|)$(+{b"], ["]", "^", "v4", "a.|)$(+{b"], ["v2", "a1b"]),
        ([" ! kept ", "*", "! /kept/ "], ["a"], ["kept", "kept/b"]),
    ],
)
def test_dockerignore_patterns(lines: list[str], left_out: list[str], kept: list[str]) -> None:
    ignored = Ignored(lines)
    assert [path for path in left_out + kept if path in ignored] == left_out


@pytest.mark.parametrize("line", ["!", "[", "a[", "[z-a]", "[-x]", "[]", "x\\"])
def test_invalid_patterns_are_refused(line: str) -> None:
    with pytest.raises(ValueError, match="invalid pattern "):
        Ignored([line])


@pytest.fixture
def project(tmp_path: Path) -> Path:
    project = tmp_path / "project"
    for name in ("src/main", "src/main.tmp", "secrets/key", "secrets/public", "Dockerfile", "empty"):
        (project / name).parent.mkdir(parents=True, exist_ok=True)
        (project / name).write_text(name * 1000 if name != "empty" else "")
    (project / "link").symlink_to("src/main")
    (project / ".dockerignore").write_text("**/*.tmp\nsecrets\n!secrets/public\nDockerfile\n.dockerignore\n")
    return project


def test_the_context_is_a_tar_without_ignored_files(project: Path) -> None:
    with tarfile.open(fileobj=io.BytesIO(b"".join(tar_of(project, project / "Dockerfile")))) as tar:
        assert sorted(tar.getnames()) == [
            "empty", "link", "secrets", "secrets/public", "src", "src/main",
        ]  # fmt: skip
        content = tar.extractfile("src/main")
        assert content is not None
        assert content.read().decode() == "src/main" * 1000
        assert tar.getmember("link").linkname == "src/main"


def test_a_dockerfile_specific_ignore_file_takes_precedence(project: Path) -> None:
    # The encoding of PowerShell's `>` redirection.
    (project / ".dockerignore").write_text("src\r\nsecrets\r\n", "utf-16")
    with pytest.raises(ClientError, match=r"\.dockerignore: it is not text in UTF-8"):
        b"".join(tar_of(project, project / "Dockerfile"))
    (project / "Dockerfile.dockerignore").write_bytes(b"\xef\xbb\xbfsrc\r\nsecrets\r\n*\xff\r\n")
    with tarfile.open(fileobj=io.BytesIO(b"".join(tar_of(project, project / "Dockerfile")))) as tar:
        assert sorted(tar.getnames()) == [".dockerignore", "Dockerfile", "Dockerfile.dockerignore", "empty", "link"]


@pytest.mark.parametrize(
    ("paths", "sent"),
    [
        (["empty", "missing"], ["empty"]),
        (["link"], ["link", "src", "src/main"]),
        (["e*", "*/pub?ic"], ["empty", "link", "secrets", "secrets/public", "src", "to"]),
        (["to/main"], ["src", "src/main", "to"]),
        (["src"], ["src", "src/main"]),
    ],
)
def test_only_the_requested_paths_and_their_links_are_sent(project: Path, paths: list[str], sent: list[str]) -> None:
    (project / "to").symlink_to("/../src")
    with tarfile.open(fileobj=io.BytesIO(b"".join(tar_of(project, None, paths)))) as tar:
        assert sorted(tar.getnames()) == sent


def test_an_ignored_directory_is_read_only_if_an_exception_can_apply() -> None:
    ignored = Ignored(["data", "docs", "!docs/*.md"])
    assert [ignored.matches_all_of(name) for name in ("data", "docs", "docs/old", "src")] == [True, False, True, False]


def test_an_error_while_sending_ends_the_build_with_one_line(daemon: Daemon, flota: Flota, project: Path) -> None:
    (project / ".dockerignore").write_text("[")
    done = flota("image", "build", str(project))
    assert (done.status, done.err) == (1, "flota: invalid pattern '[' in .dockerignore\n")


def test_build_sends_the_context_arguments_and_secrets(
    daemon: Daemon, flota: Flota, project: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setenv("DOCKER_CONFIG", str(project))
    monkeypatch.setenv("HERE", "yes")
    (project / "Dockerfile").write_text("FROM busybox")
    arguments = ("--build-arg", "A=1=2", "--build-arg", "HERE", "--build-arg", "NOT_HERE", "--target", "t")
    done = flota("image", "build", "-t", "app:1", *arguments, str(project))
    assert (done.status, done.out) == (0, "STEP 1/1: FROM busybox\nsha256:" + "ab" * 32 + "\n")
    built = daemon.agent.built
    assert built is not None
    assert (list(built.references), built.target, built.dockerfile_text) == (["app:1"], "t", b"FROM busybox")
    assert dict(built.arguments) == {"A": "1=2", "HERE": "yes"}
    with tarfile.open(fileobj=io.BytesIO(daemon.agent.received)) as tar:
        assert {"empty", "src/main"} <= set(tar.getnames()), "all of it, also after an empty file"
    assert flota("image", "build", "-q", str(project)).out == "sha256:" + "ab" * 32 + "\n"
    (project / "token").write_text("t0k")
    secrets = ("--secret", f"id=token,src={project}/token", "--secret", "id=HERE", "--secret", "id=x,env=HERE")
    assert flota("image", "build", "--no-cache", "--platform", "linux/amd64", *secrets, str(project)).status == 0
    built = daemon.agent.built
    assert dict(built.secrets) == {"token": b"t0k", "HERE": b"yes", "x": b"yes"}
    assert (built.no_cache, built.platform) == (True, "linux/amd64")


def test_a_dockerfile_may_be_outside_the_context(daemon: Daemon, flota: Flota, project: Path) -> None:
    (project.parent / "Other").write_text("FROM other")
    assert flota("image", "build", "-f", str(project.parent / "Other"), str(project)).status == 0
    assert (daemon.agent.built.dockerfile, daemon.agent.built.dockerfile_text) == ("", b"FROM other")
    with tarfile.open(fileobj=io.BytesIO(daemon.agent.received)) as tar:
        assert sorted(tar.getnames()) == ["empty", "link", "secrets", "secrets/public", "src", "src/main"], (
            "nothing of the builder's"
        )


@pytest.mark.parametrize("linked", [False, True])
def test_a_dockerfile_outside_the_context_uses_its_own_ignore_file(
    daemon: Daemon, flota: Flota, project: Path, linked: bool
) -> None:
    file = project.parent / "Other"
    file.write_text("FROM other")
    if linked:
        (project / "Linked").symlink_to(file)
        file = project / "Linked"
    Path(f"{file}.dockerignore").write_text("*\n!empty")
    assert flota("image", "build", "-f", str(file), str(project)).status == 0
    assert daemon.agent.built.dockerfile_text == b"FROM other"
    with tarfile.open(fileobj=io.BytesIO(daemon.agent.received)) as tar:
        assert tar.getnames() == ["empty"]


def test_a_lower_case_dockerfile_is_found(daemon: Daemon, flota: Flota, project: Path) -> None:
    (project / "Dockerfile").rename(project / "dockerfile")
    assert flota("image", "build", str(project)).status == 0
    assert daemon.agent.built.dockerfile_text == (project / "dockerfile").read_bytes()


def test_the_context_preserves_modes_and_capabilities_as_docker_does(
    project: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    (project / "secrets").chmod(0o700)
    os.mknod(project / "socket", stat.S_IFSOCK | 0o600)
    # Fake the file capability, because only root can set it.
    monkeypatch.setattr(os, "getxattr", lambda path, name, follow_symlinks: b"\x01\xff")
    with tarfile.open(fileobj=io.BytesIO(b"".join(tar_of(project)))) as tar:
        assert tar.getmember("secrets").mode == 0o700
        assert tar.getmember("socket").isreg()
        assert tar.getmember("src/main").pax_headers["SCHILY.xattr.security.capability"] == "\x01\udcff"


def test_ssh_agent_sockets_are_checked_and_sent(
    daemon: Daemon, flota: Flota, project: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    agent = project.parent / "agent"
    os.mknod(agent, stat.S_IFSOCK | 0o600)
    monkeypatch.delenv("SSH_AUTH_SOCK", raising=False)
    assert "SSH_AUTH_SOCK is not set" in flota("image", "build", "--ssh", "default", str(project)).err
    assert "with ssh-add" in flota("image", "build", "--ssh", f"a={project}/empty", str(project)).err
    monkeypatch.setenv("SSH_AUTH_SOCK", str(agent))
    assert flota("image", "build", "--ssh", "default", "--ssh", f"a={agent}", str(project)).status == 0
    assert dict(daemon.agent.built.ssh_agents) == {"default": str(agent), "a": str(agent)}


def test_invalid_arguments_are_a_one_line_error(daemon: Daemon, flota: Flota, project: Path) -> None:
    for arguments, said in (
        ((str(project / "nope"),), "it is not a directory"),
        ((str(project / "src"),), "there is no such file (--file names another one)"),
        (("--build-arg", "=1", str(project)), "invalid --build-arg '=1': NAME=VALUE is needed"),
        (("--secret", "token", str(project)), "invalid --secret 'token': id=NAME,src=FILE or "),
        (("--secret", "id=a,env=NOT_HERE", str(project)), "secret a: the variable NOT_HERE is not set"),
    ):
        done = flota("image", "build", *arguments)
        assert done.status != 0
        assert said in done.err
        assert len(done.err.splitlines()) == 1


def test_a_stack_is_built_before_it_is_deployed(swarm: Daemon, flota: Flota, project: Path) -> None:
    (project / "Dockerfile").write_text("FROM busybox")
    file = project / "compose.yml"
    file.write_text("services: {web: {build: {context: ., args: {A: 1}}, deploy: {replicas: 0}}}")
    done = flota("stack", "deploy", "-d", "--build", "-c", str(file), "shop")
    assert (done.status, done.err) == (0, "")
    assert done.out.startswith("Building shop-web\nSTEP 1/1: FROM busybox\n")
    assert (list(swarm.agent.built.references), dict(swarm.agent.built.arguments)) == (["shop-web"], {"A": "1"})
    assert swarm.cluster.service("shop_web").spec.task.container.image == "shop-web:latest@sha256:" + "ab" * 32
