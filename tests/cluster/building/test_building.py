"""Image configuration, build contexts, remote sources, SSH agents and invalid builds."""

import asyncio
import gzip
import hashlib
import re
import socketserver
import subprocess
import threading
from collections.abc import Iterator
from contextlib import closing, contextmanager
from functools import partial
from http.server import BaseHTTPRequestHandler, HTTPServer, SimpleHTTPRequestHandler
from pathlib import Path

import pytest

from flota.rpc.errors import FlotaError, InvalidArgument
from flota.specs.dockerfile.mounts import parse_mount
from flota.worker.building.run_step import forwarded_agent
from tests.cluster.building.node import Link, Node, archive

PATH = "PATH=/usr/local/sbin:/usr/local/bin:/usr/sbin:/usr/bin:/sbin:/bin"


def test_instructions_set_the_image_configuration(node: Node) -> None:
    built = node.build(
        """# syntax=docker/dockerfile:1
ARG PORT=80
FROM busybox
ARG PORT
MAINTAINER The Team
ENV A=1 B="two words" C=$A
ENV D old form $A
LABEL "a.b"="c d" kept=no
EXPOSE $PORT 53/UDP 7-8
VOLUME ["/v", "/$A"]
STOPSIGNAL SIGQUIT
HEALTHCHECK --interval=1m --start-interval=1s --retries=2 CMD test -e /
SHELL ["/bin/sh", "-ec"]
ENTRYPOINT exec $A
USER app:$A
ONBUILD RUN true
""",
        labels={"kept": "yes"},
    )
    assert built.config == {
        "Env": [PATH, "A=1", "B=two words", "C=", "D=old form 1"],
        "Labels": {"a.b": "c d", "kept": "yes"},
        "ExposedPorts": {"80/tcp": {}, "53/udp": {}, "7/tcp": {}, "8/tcp": {}},
        "Volumes": {"/v": {}, "/1": {}},
        "StopSignal": "SIGQUIT",
        "Healthcheck": {"Test": ["CMD-SHELL", "test -e /"], "Interval": 60e9, "StartInterval": 1e9, "Retries": 2},
        "Shell": ["/bin/sh", "-ec"],
        "Entrypoint": ["/bin/sh", "-ec", "exec $A"],
        "User": "app:1",
        "OnBuild": ["RUN true"],
    }
    assert built.document["author"] == "The Team"
    assert node.build('FROM busybox\nCMD ["a"]\nENTRYPOINT ["b"]').config["Cmd"] == ["a"]
    assert node.build("FROM scratch").config == {"Env": [PATH], "WorkingDir": "/"}


def test_workdir_belongs_to_root_while_its_user_does_not_exist(node: Node) -> None:
    users = {"a": "later", "b": "later:7", "c": "5:later", "d": "5:7"}
    steps = "".join(f"USER {user}\nWORKDIR /{name}\n" for name, user in users.items())
    built = node.build(f"FROM busybox\n{steps}USER 0\nRUN busybox stat -c %u:%g /a /b /c /d >/o")
    assert built.text("/o").split() == ["0:0", "0:7", "5:5", "5:7"]
    with pytest.raises(FlotaError, match="later"):
        node.build("FROM busybox\nUSER later\nWORKDIR /a\nRUN true")


def test_build_arguments(node: Node) -> None:
    built = node.build(
        "ARG G=g H=h\nFROM busybox AS base\nARG V=1 G E=arg\nENV E=env\nFROM base AS last\nARG TARGETOS TARGETSTAGE\n"
        "RUN echo $V $G $H $E $TARGETOS $TARGETSTAGE $U $HTTP_PROXY >/o",
        arguments={"V": "2", "U": "undeclared", "http_proxy": "proxy", "SOURCE_DATE_EPOCH": "86400"},
    )
    assert built.text("/o") == "2 g env linux last proxy"
    assert built.config["Env"] == [PATH, "E=env"]
    assert "proxy" not in built.document["history"][-1]["created_by"]
    assert {built.document["created"], built.document["history"][-1]["created"]} == {"1970-01-02T00:00:00Z"}


def test_named_contexts_replace_stages_and_images(node: Node) -> None:
    built = node.build(
        "FROM nowhere AS stage\nRUN exit 1\nFROM files AS based\nFROM docker.io/library/alias:latest\n"
        "COPY --from=stage /s /\nCOPY --from=based /f /\nRUN --mount=from=files,target=/m cp /m/f /g",
        sent={"stage": {"s": "S"}, "files": {"f": "F"}},
        contexts={"alias": "docker-image://busybox"},
    )
    assert built.files == {"/s": "644 0:0 S", "/f": "644 0:0 F", "/g": "644 0:0 F"}


def test_a_dockerfile_in_the_context_has_its_dockerignore_applied(node: Node) -> None:
    files = {"Dockerfile": "FROM scratch\nCOPY . /", "data/seed": "", "data/dump": "", "logs/a": "", ".wh.kept": ""}
    ignoring = ".*\nDockerfile\nlogs\ndata\n! data/seed\n"
    assert set(node.build("", files | {".dockerignore": ignoring}).files) == {"/data", "/data/seed"}
    own = {".dockerignore": ignoring, "Dockerfile.dockerignore": "*\n!logs"}
    assert set(node.build("", files | own).files) == {"/logs", "/logs/a"}


@contextmanager
def serving(server: socketserver.BaseServer) -> Iterator[None]:
    thread = threading.Thread(target=server.serve_forever, args=(0.01,))
    thread.start()
    try:
        yield
    finally:
        server.shutdown()
        server.server_close()
        thread.join()


def test_add_from_a_server(node: Node) -> None:
    served = {"/f": b"one", "/a.tgz": archive({"in": "I"})}

    class Handler(BaseHTTPRequestHandler):
        def do_GET(self) -> None:
            content = self.headers.get("Authorization", "").encode() if self.path == "/who" else served.get(self.path)
            self.send_response(404 if content is None else 200)
            self.send_header("Last-Modified", "Fri, 02 Jan 1970 00:00:00 GMT")
            self.end_headers()
            self.wfile.write(content or b"")

    with serving(server := HTTPServer(("127.0.0.1", 0), Handler)):
        url = f"http://127.0.0.1:{server.server_port}"
        text = f"FROM busybox\nADD {url}/f {url}/who /\nADD --unpack {url}/a.tgz /\nRUN stat -c %Y /f >/t"
        built = node.build(text, secrets={"HTTP_AUTH_TOKEN_127.0.0.1": b"t"})
        assert built.files == {
            "/f": "600 0:0 one",
            "/who": "600 0:0 Bearer t",
            "/in": "644 1234:1234 I",
            "/t": "644 0:0 86400",
        }
        served["/f"] = b"two"
        assert node.build(text).text("/f") == "two"
        assert node.build("FROM scratch\nCOPY --from=c in /", contexts={"c": f"{url}/a.tgz"}).text("/in") == "I"
        checked = f"FROM scratch\nADD --checksum=sha256:{hashlib.sha256(b'two').hexdigest()} {url}"
        assert node.build(f"{checked}/f /").text("/f") == "two"
        for path, said in (("/a.tgz", "digest mismatch"), ("/none", "answers 404")):
            with pytest.raises(FlotaError, match=f"line 2: .*{said}"):
                node.build(f"{checked}{path} /")


@pytest.mark.needs("git")
def test_add_from_a_repository(node: Node, tmp_path: Path) -> None:
    (tmp_path / "r.git/sub").mkdir(parents=True)
    script = (
        "git init -q; git config user.name t; git config user.email t@localhost; echo 1 >sub/f; git add .; "
        "git commit -qm 1; git tag v1; echo 2 >sub/f; git commit -qam 2; git rev-parse v1"
    )
    first = subprocess.check_output(["sh", "-ec", script], cwd=tmp_path / "r.git", text=True).strip()

    class Handler(socketserver.BaseRequestHandler):
        def handle(self) -> None:
            command = ["git", "daemon", "--inetd", "--export-all", f"--base-path={tmp_path}"]
            subprocess.run(command, stdin=self.request, stdout=self.request, check=False)

    with serving(server := socketserver.TCPServer(("127.0.0.1", 0), Handler)):
        url = f"git://127.0.0.1:{server.server_address[1]}/r.git"
        built = node.build(f"FROM scratch\nADD {url} /\nADD --checksum={first[:8]} {url}#v1:sub /")
        assert built.files == {"/sub": "755 0:0 /", "/sub/f": "644 0:0 2", "/f": "644 0:0 1"}
        assert node.build(f"FROM scratch\nADD --keep-git-dir {url}?ref={first} /").text("/.git/HEAD") == first
        with pytest.raises(FlotaError, match="checksum mismatch"):
            node.build(f"FROM scratch\nADD --checksum={first} {url} /")


@pytest.mark.needs("git")
@pytest.mark.parametrize("hashes", ["sha1", "sha256"])
def test_a_repository_on_a_file_server_keeps_its_ref_and_is_cached(node: Node, tmp_path: Path, hashes: str) -> None:
    script = (
        f"git init -q --object-format={hashes}; git config user.name t; git config user.email t@localhost; "
        "echo 1 >f; git add f; git commit -qm 1; git tag -am 1 v1; git tag both; "
        "echo 2 >f; git commit -qam 2; git branch both; git update-server-info; git rev-parse v1"
    )
    tag = subprocess.check_output(["sh", "-ec", script], cwd=tmp_path, text=True).strip()
    with serving(server := HTTPServer(("127.0.0.1", 0), partial(SimpleHTTPRequestHandler, directory=tmp_path))):
        url = f"http://127.0.0.1:{server.server_port}/.git"
        first = node.build(f"FROM scratch\nADD --keep-git-dir {url}#v1 /")
        assert (first.text("/f"), first.text("/.git/refs/tags/v1")) == ("1", tag)
        assert node.build(f"FROM scratch\nADD --keep-git-dir --checksum={tag} {url}#v1 /").id == first.id
        assert node.build(f"FROM scratch\nADD {url}?keep-git-dir=0#both /").files == {"/f": "644 0:0 2"}


def test_add_follows_a_signed_redirect_and_decodes_the_content(node: Node) -> None:
    signed = "/real?signature=a%2Fb%7E"

    class Handler(BaseHTTPRequestHandler):
        def do_GET(self) -> None:
            self.send_response({"/f": 302, signed: 200}.get(self.path, 403))
            self.send_header("Location", signed)
            self.send_header("Content-Encoding", "gzip")
            self.end_headers()
            self.wfile.write(gzip.compress(b"plain"))

    with serving(server := HTTPServer(("127.0.0.1", 0), Handler)):
        assert node.build(f"FROM scratch\nADD http://127.0.0.1:{server.server_port}/f /").text("/f") == "plain"


def test_another_frontend_is_refused_after_a_shebang(node: Node) -> None:
    with pytest.raises(InvalidArgument, match="line 2: syntax 'other/frontend' is not supported"):
        node.build("#!/usr/bin/env build\n# syntax=other/frontend\nFROM scratch")


def test_an_ssh_agent_has_the_owner_of_its_mount(node: Node, tmp_path: Path) -> None:
    text = "FROM busybox\nRUN --mount=type=ssh,uid=7 stat -c '%n %F %u %a' $SSH_AUTH_SOCK >/o"
    built = node.build(text, ssh_agents={"default": str(tmp_path / "agent")})
    assert built.files == {"/o": "644 0:0 /run/buildkit/ssh_agent.0 socket 7 600"}


def test_a_run_that_changes_nothing_has_an_empty_layer(node: Node) -> None:
    built = node.build("FROM busybox\nRUN --mount=type=tmpfs,target=/t --mount=type=cache,target=/t/a/b touch /t/a/b/c")
    assert built.document["rootfs"]["diff_ids"][-1] == f"sha256:{hashlib.sha256(bytes(1024)).hexdigest()}"


def test_run_honours_ulimits_hosts_shm_size_and_hostname(node: Node) -> None:
    built = node.build(
        "FROM busybox\nRUN echo $(ulimit -n) $(grep far /etc/hosts) $(hostname) $(grep -o size=1024k /proc/mounts) >/o",
        ulimits=["nofile=99"],
        hosts=["far:192.0.2.7"],
        shm_size_bytes=1 << 20,
        arguments={"BUILDKIT_SANDBOX_HOSTNAME": "here"},
    )
    assert re.fullmatch(r"99 192.0.2.7 far here( size=1024k)+", built.text("/o"))


@pytest.mark.parametrize(
    ("instruction", "said"),
    [
        ("RUN exit 7", "RUN exit 7: exit status 7"),
        ('RUN ["nothing"]', "exit status"),
        ("RUN --security=insecure true", "--security=insecure is not supported"),
        ("RUN --device=gpu true", "--device is not supported"),
        ("RUN --mount=type=secret,id=key,required true", "secret key: not found"),
        ("RUN --mount=type=ssh,required true", "ssh default: not found"),
        ("RUN --mount=source=none,target=/m true", "'/none': not found"),
        ("RUN --mount=type=tmpfs,target=/ true", "invalid mount target"),
        ("RUN touch /.wh.a", "no name can begin with .wh."),
        ("COPY none /", "'/none': not found"),
        ("COPY --parents none /", "'/none': not found"),
        ("COPY loop /", "Too many levels of symbolic links"),
        ("COPY --chown=nobody a /", "user 'nobody' is not in the image"),
        ("COPY --chmod=9 a /", "invalid --chmod '9'"),
        ("COPY http://localhost/a /", "use ADD"),
        ("COPY tmp /", "cannot replace the directory /tmp with a file"),
        ("WORKDIR /etc/passwd", "is not a directory"),
        ("EXPOSE http", "invalid port 'http'"),
        ("STOPSIGNAL NOPE", "NOPE"),
        ("HEALTHCHECK --interval=soon CMD true", "invalid --interval"),
        ("FROM --platform=linux/s390x busybox", "--platform=linux/s390x is not supported"),
    ],
)
def test_errors_name_the_dockerfile_line(node: Node, instruction: str, said: str) -> None:
    with pytest.raises(FlotaError, match=f"Dockerfile line 3: .*{re.escape(said)}"):
        node.build(f"FROM busybox\n\n{instruction}", {"a": "", "loop": Link("loop"), "tmp/tmp": ""})


def test_invalid_build_requests_are_refused(node: Node) -> None:
    for context in (bytes(5 << 20), gzip.compress(gzip.decompress(archive({"a": bytes(5 << 20)})))):
        with pytest.raises(InvalidArgument, match="the context is too large: at most 4194304 bytes"):
            node.build("FROM scratch", context)
    for options, said in (
        ({"references": ["UPPER"]}, "invalid reference 'UPPER'"),
        ({"ssh_agents": {"a=b": "/agent"}}, "invalid ssh 'a=b': letters, digits"),
        ({"platform": "linux/s390x"}, "invalid platform 'linux/s390x': this node builds for linux/"),
        ({"network": "front"}, "invalid network 'front'"),
        ({"contexts": {"a": "oci-layout://b"}}, "invalid build context a=oci-layout://b"),
        ({"ulimits": ["files=1"]}, "files"),
    ):
        with pytest.raises(FlotaError, match=said):
            node.build("FROM scratch", **options)


def test_a_symlink_in_a_context_cannot_escape_it(node: Node, tmp_path: Path) -> None:
    inside = str(tmp_path).lstrip("/")
    built = node.build(f"FROM scratch\nCOPY {inside} /", {f"{inside}/": "", "l": Link(str(tmp_path)), "l/f": "F"})
    assert (list(tmp_path.iterdir()), built.text("/f")) == ([], "F")


def test_builds_wait_for_a_locked_cache_mount(node: Node) -> None:
    text = "FROM busybox\nARG N\nRUN --mount=type=cache,target=/l,sharing=locked "
    text += "mkdir /l/held && sleep 0.2 && rm -r /l/held"

    async def both() -> list[object]:
        return await asyncio.gather(*(node.building(text, arguments={"N": n}) for n in "12"))

    assert len(node.run(both())) == 2


def test_the_socket_of_an_ssh_mount_leads_to_the_agent(node: Node, tmp_path: Path) -> None:
    async def answer(reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        writer.write((await reader.read()).upper())
        writer.close()

    async def ask() -> bytes:
        path = str(tmp_path / "real")
        async with (
            await asyncio.start_unix_server(answer, path),
            forwarded_agent(path, tmp_path, parse_mount("type=ssh", str)) as it,
        ):
            reader, writer = await asyncio.open_unix_connection(it)
            with closing(writer):
                writer.write(b"keys?")
                writer.write_eof()
                return await reader.read()

    assert node.run(ask()) == b"KEYS?"
