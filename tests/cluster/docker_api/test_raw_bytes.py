"""flota and a real dockerd get the same requests. They send the same bytes, and have the same limits."""

import http.client
import json
import re
import socket
import time
from collections.abc import Callable, Iterator
from contextlib import closing, suppress
from pathlib import Path
from typing import Any, NamedTuple

import pytest

from flota.lab import Lab
from flota.lab.busybox import write_archive
from tests.cluster.dockerd import chosen_programs, isolated_daemon_command
from tests.cluster.labs import lab_up
from tests.cluster.waiting import wait_until

pytestmark = [pytest.mark.timeout(600), pytest.mark.xdist_group("gateway"), pytest.mark.needs("runc")]
# The newest version of Debian 13's Docker.
VERSION = "/v1.45"
# One timestamp in ten ends with a zero.
SCRIPT = r"seq 200; echo; printf 'ü\t\"<\r\n'; echo error >&2; printf unfinished; exit 3"
LOG_OPTIONS = {"Type": "json-file", "Config": {"labels": "z,a/b c"}}
LABELS = {"z": "1,2", "a/b c": "x=y z"}


class Answer(NamedTuple):
    status: int
    content_type: str | None
    body: bytes


class Server:
    def __init__(self, path: Path) -> None:
        self.path = path

    def ask(
        self, method: str, path: str, body: Any = None, headers: dict[str, str] | None = None, version: str = VERSION
    ) -> Answer:
        with closing(http.client.HTTPConnection("docker")) as connection:
            connection.sock = socket.socket(socket.AF_UNIX)
            connection.sock.settimeout(120)
            connection.sock.connect(str(self.path))
            data = json.dumps(body) if isinstance(body, dict) else body
            # A server may refuse a request before it has read all of it.
            with suppress(BrokenPipeError, ConnectionResetError):
                connection.request(method, version + path, data, {"Content-Type": "application/json"} | (headers or {}))
            response = connection.getresponse()
            return Answer(response.status, response.getheader("Content-Type"), response.read())

    def must(self, method: str, path: str, body: Any = None, version: str = VERSION) -> Answer:
        answer = self.ask(method, path, body, version=version)
        assert answer.status < 300, answer
        return answer

    def start(self, script: str, host: dict[str, Any] | None = None, **config: Any) -> str:
        """Start a container, and return its path."""
        body = {"Image": "busybox", "Cmd": ["sh", "-c", script], "HostConfig": {"NetworkMode": "none"} | (host or {})}
        path = f"/containers/{json.loads(self.must('POST', '/containers/create', body | config).body)['Id']}"
        self.must("POST", f"{path}/start")
        return path

    def execute(self, container: str, script: str, *, tty: bool = False) -> Answer:
        body = {"Cmd": ["sh", "-c", script], "AttachStdout": True, "AttachStderr": True, "Tty": tty}
        created = json.loads(self.must("POST", f"{container}/exec", body).body)
        return self.must("POST", f"/exec/{created['Id']}/start", {"Tty": tty})


@pytest.fixture(scope="module")
def real(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Server]:
    with lab_up(1, 0, swarm=False, command=["/bin/sleep", "infinity"]) as lab:
        node = lab.nodes["m1"]
        command = isolated_daemon_command(lab.name, chosen_programs())
        node.run(["sh", "-c", f"setsid -f {command} </dev/null >/run/dockerd.log 2>&1"], None, 60)
        server = Server(node.run_directory / "docker.sock")
        wait_until(server.path.exists, "dockerd listens")
        write_archive(archive := tmp_path_factory.mktemp("image") / "busybox.tar")
        server.must("POST", "/images/load", archive.read_bytes())
        server.must("POST", "/swarm/init", {"ListenAddr": f"{node.address}:2377"})
        yield server


@pytest.fixture
def ours(swarm: Lab, client: Any) -> Iterator[Server]:
    yield Server(swarm.nodes["m1"].run_directory / "flota/docker.sock")
    for container in client.api.containers(all=True, filters={"is-task": "false"}):
        client.api.remove_container(container, force=True)


def masked(answer: Answer) -> Answer:
    """Replace times and ids by as many zeros, so that a difference in length remains."""
    varying = rb"\d{4}-\d\d-\d\dT[\d:.]+Z|(?<=\.id=)\w+"
    return answer._replace(body=re.sub(varying, lambda found: re.sub(rb"\w", b"0", found[0]), answer.body))


def assert_same(ours: Server, real: Server, observe: Callable[[Server], dict[str, Any]]) -> None:
    found, expected = observe(ours), observe(real)
    assert {name: (found[name], value) for name, value in expected.items() if found[name] != value} == {}


@pytest.mark.parametrize("tty", [False, True])
def test_the_output_of_a_container(ours: Server, real: Server, tty: bool) -> None:
    def observe(server: Server) -> dict[str, Answer]:
        container = server.start(SCRIPT, {"LogConfig": LOG_OPTIONS}, Tty=tty, Labels=LABELS)
        answers = {"wait": server.must("POST", f"{container}/wait")}
        # The order between two streams is not defined.
        for query in ("stdout=1", "stderr=1", "stdout=1&timestamps=1", "stdout=1&timestamps=1&details=1&follow=1"):
            answers[query] = masked(server.must("GET", f"{container}/logs?{query}"))
        return answers | {"attach": server.must("POST", f"{container}/attach?logs=1&stdout=1")}

    assert_same(ours, real, observe)


def test_the_log_of_a_service(ours: Server, real: Server) -> None:
    def observe(server: Server) -> dict[str, Answer]:
        task = {"ContainerSpec": {"Image": "busybox", "Args": ["seq", "200"]}, "RestartPolicy": {"Condition": "none"}}
        server.must("POST", "/services/create", {"Name": "raw", "TaskTemplate": task})
        wait_until(lambda: b'"State":"complete"' in server.must("GET", "/tasks").body, "the task has ended")
        queries = ("", "timestamps=1", "timestamps=1&details=1", "tail=2")
        return {query: masked(server.must("GET", f"/services/raw/logs?stdout=1&{query}")) for query in queries}

    assert_same(ours, real, observe)


def test_commands_and_terminals(ours: Server, real: Server) -> None:
    def observe(server: Server) -> dict[str, Answer]:
        container = server.start("stty size; exec sleep 1d", {"ConsoleSize": [11, 77]}, Tty=True)
        wait_until(lambda: server.must("GET", f"{container}/logs?stdout=1").body, "the container has printed")
        return {
            "size": server.must("GET", f"{container}/logs?stdout=1"),
            "output": server.execute(container, r"printf 'a\377\n'"),
            "error": server.execute(container, "echo a >&2"),
            "terminal": server.execute(container, "echo a", tty=True),
        }

    assert_same(ours, real, observe)


def test_the_separators_of_json_streams(ours: Server, real: Server, tmp_path: Path) -> None:
    write_archive(archive := tmp_path / "busybox.tar")

    def observe(server: Server) -> dict[str, set[bytes]]:
        container = server.start("exec sleep 1d")
        answers = {
            "events": server.must("GET", f"/events?since=1&until={time.time()}"),
            "stats": server.must("GET", f"{container}/stats?stream=0&one-shot=1"),
            "load": server.must("POST", "/images/load", archive.read_bytes()),
        }
        return {name: set(re.findall(rb"\s*\n", answer.body)) for name, answer in answers.items()}

    assert_same(ours, real, observe)


def test_the_limits_of_a_request(ours: Server, real: Server) -> None:
    def observe(server: Server) -> dict[str, bool]:
        answers = {"100 headers": server.ask("GET", "/_ping", headers={f"X-{n}": "x" * 9000 for n in range(100)})}
        for size in (1 << 20, (1 << 20) + (1 << 14)):
            answers[f"a query of {size}"] = server.ask("GET", f"/_ping?spec={'x' * size}")
            answers[f"a header of {size}"] = server.ask("GET", "/_ping", headers={"X-Registry-Config": "x" * size})
        return {name: answer.status == 200 for name, answer in answers.items()}

    assert list(observe(real).values()) == [True, True, True, False, False]
    assert_same(ours, real, observe)


@pytest.mark.parametrize(("umask", "expected"), [(0o77, b"0077"), (0, b"0000"), (None, b"0022")])
def test_the_umask_applies_to_all_commands(ours: Server, umask: int | None, expected: bytes) -> None:
    # The tests' dockerd is older than this field.
    container = ours.start("umask; exec sleep 1d", {"Umask": umask})
    logged = wait_until(lambda: ours.must("GET", f"{container}/logs?stdout=1").body, "the container has printed")
    assert logged[8:] == ours.execute(container, "umask").body[8:] == expected + b"\n"


@pytest.mark.skipif(not Path("/dev/loop0").exists(), reason="this machine has no loop devices")
def test_an_update_lifts_the_io_limits_of_one_kind(ours: Server) -> None:
    # The tests' dockerd is older than this behaviour.
    rates = {"BlkioDeviceReadBps": 1111111, "BlkioDeviceWriteBps": 2222222}
    limits = {name: [{"Path": "/dev/loop0", "Rate": rate}] for name, rate in rates.items()}
    container = ours.start("exec sleep 1d", limits)

    def enforced() -> set[int]:
        shown = ours.execute(container, "cd /sys/fs/cgroup; cat io.max blkio/*_bps_device 2>/dev/null").body
        return {rate for rate in rates.values() if b"%d" % rate in shown}

    ours.must("POST", f"{container}/update", {"BlkioDeviceReadBps": []})
    assert enforced() == {1111111, 2222222}
    ours.must("POST", f"{container}/update", {"BlkioDeviceReadBps": []}, version="/v1.55")
    assert enforced() == {2222222}
    ours.must("POST", f"{container}/restart?t=0")
    assert enforced() == {2222222}


def test_an_update_may_ask_for_the_previous_specs_login(ours: Server, real: Server) -> None:
    def observe(server: Server) -> dict[str, bool]:
        task = {"ContainerSpec": {"Image": "busybox"}}
        spec = {"Name": "login", "TaskTemplate": task, "Mode": {"Replicated": {"Replicas": 0}}}
        server.must("POST", "/services/create", spec)
        is_accepted = {}
        for source in ("spec", "previous-spec", "other"):
            version = json.loads(server.must("GET", "/services/login").body)["Version"]["Index"]
            path = f"/services/login/update?version={version}&registryAuthFrom={source}"
            is_accepted[source] = server.ask("POST", path, spec | {"Labels": {"from": source}}).status == 200
        return is_accepted

    assert observe(ours) == observe(real) == {"spec": True, "previous-spec": True, "other": False}
