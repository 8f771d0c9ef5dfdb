"""The most latency-sensitive commands use a fast path with few imports, and give the same output."""

import os
import subprocess
import sys

import pytest

from flota.cli import quick_completion
from flota.cli.main import main
from flota.rpc import blocking_read
from flota.rpc.staleness import mark_stale
from flota.v1.control_pb2 import GetConfigRequest, GetConfigResponse, GetServiceRequest
from flota.v1.local_pb2 import Image
from flota.v1.types_pb2 import Volume
from tests.unit.cli.conftest import Flota
from tests.unit.cli.daemon import Daemon

STACK = "com.docker.stack.namespace=shop"


@pytest.fixture
def filled(swarm: Daemon, flota: Flota) -> Daemon:
    flota("service", "create", "-d", "--name", "shop_web", "--label", "a=b", "--label", STACK, "busybox")
    flota("service", "create", "-d", "--name", "site", "--route", "site.test", "busybox")
    flota("network", "create", "shared")
    flota("secret", "create", "seal", "/etc/hostname")
    swarm.agent.volumes.append(Volume(name="data"))
    swarm.agent.images.append(Image(id="sha256:c3", references=["web:1"]))
    swarm.run(swarm.cluster.add_node("s1"))
    swarm.run(swarm.cluster.add_task("site", 1, "m1"))
    return swarm


def loaded(code: str, *heavy: str, **variables: str) -> str:
    code = f"import sys\n{code}\nprint([name for name in {heavy} if name in sys.modules])"
    done = subprocess.run(
        [sys.executable, "-c", code], env=os.environ | variables, capture_output=True, text=True, check=False
    )
    assert done.returncode == 0, done.stderr
    return done.stdout


def test_read_commands_import_neither_grpc_nor_asyncio(filled: Daemon) -> None:
    commands = ["service ls", "service ps site", "service inspect site", "service inspect --pretty site", "node ls"]
    commands += [
        "node ps",
        "node inspect m1",
        "stack ls",
        "stack ps shop",
        "stack services shop",
        "network ls",
        "network inspect shared",
        "secret ls",
        "volume ls",
        "volume inspect data",
        "image ls",
        "image inspect web:1",
    ]
    code = f"from flota.cli.main import main\nassert not any(main(one.split()) for one in {commands})"
    assert loaded(code, "grpc", "asyncio").endswith("\n[]\n")


@pytest.mark.parametrize("command", ["version", "service ls", "service scale -d site=2"])
def test_short_commands_import_no_large_module_that_they_do_not_use(filled: Daemon, command: str) -> None:
    code = f"from flota.cli.main import main\nassert not main({command.split()})"
    code += "\nassert (sys.get_lazy_imports(), sys.get_lazy_imports_filter()) == ('normal', None)"
    unused = ("google.protobuf.internal.python_message", "email.message", "flota.specs.constraints")
    assert loaded(code, *unused).endswith("\n[]\n")


def test_a_deploy_imports_nothing_for_imports_of_volumes(swarm: Daemon, flota: Flota, tmp_path):
    (file := tmp_path / "compose.yml").write_text("services: {web: {image: busybox}}")
    code = f"from flota.cli.main import main\nassert not main(['stack', 'deploy', '-d', '-c', '{file}', 'shop'])"
    assert loaded(code, "structlog").endswith("\n[]\n")


def test_only_the_first_garbage_collection_is_postponed():
    code = """
import gc
from flota.cli.entry import postpone_first_collection
usual = gc.get_threshold()
postpone_first_collection()
before = gc.get_stats()
kept = [[] for _ in range(50_000)]
assert gc.get_stats() == before
kept += [[] for _ in range(100_000)]
assert gc.get_threshold() == usual and not gc.callbacks
"""
    loaded(code)


def test_completing_a_name_loads_neither_click_nor_protobuf(filled: Daemon) -> None:
    shell = {"_FLOTA_COMPLETE": "bash_complete", "COMP_WORDS": "flota service ps si", "COMP_CWORD": "3"}
    said = loaded(
        "from flota.cli.entry import main\nmain()", "click", "google.protobuf", FLOTA_COMPLETION_SECONDS="60", **shell
    )
    assert said == "plain,site\n[]\n"


@pytest.mark.parametrize("shell", ["bash", "zsh", "fish"])
def test_quick_completions_match_clicks(shell: str, filled: Daemon, monkeypatch, capfd) -> None:
    monkeypatch.setenv("FLOTA_COMPLETION_SECONDS", "60")
    monkeypatch.setenv("_FLOTA_COMPLETE", f"{shell}_complete")
    lines = [f"flota {command} s" for command in quick_completion.ARGUMENTS if shell == "bash"]
    lines += [
        f"flota {command} site "
        for command, (_, many) in quick_completion.ARGUMENTS.items()
        if many and shell == "bash"
    ]
    for line in [*lines, "flota logs s", "flota service rm site ", "flota node ps "]:
        words = line.split(" ")
        monkeypatch.setenv("COMP_WORDS", line)
        monkeypatch.setenv("COMP_CWORD", words[-1] if shell == "fish" else str(len(words) - 1))
        assert quick_completion.complete(f"{shell}_complete")
        quick = capfd.readouterr().out
        with pytest.raises(SystemExit):
            main()
        assert quick == capfd.readouterr().out != "\n", line


def test_a_blocking_read_handles_large_responses_and_returns_none_on_errors(
    swarm: Daemon, flota: Flota, tmp_path
) -> None:
    (tmp_path / "large").write_bytes(content := os.urandom(400_000))
    flota("config", "create", "large", str(tmp_path / "large"))
    request = GetConfigRequest(config_id="large").SerializeToString()
    answer = blocking_read.read(str(swarm.path), "/flota.v1.Control/GetConfig", request)
    assert GetConfigResponse.FromString(answer).config.spec.data == content
    request = GetServiceRequest(service_id="none").SerializeToString()
    assert blocking_read.read(str(swarm.path), "/flota.v1.Control/GetService", request) is None
    assert blocking_read.read(str(tmp_path / "none"), "/flota.v1.Control/ListServices", b"") is None


def test_a_stale_response_still_causes_a_warning(swarm: Daemon, flota: Flota, monkeypatch) -> None:
    async def stale():
        mark_stale("no leader")
        return swarm.cluster.store

    monkeypatch.setattr(swarm.control, "_fresh", stale)
    done = flota("service", "ls")
    assert (done.status, done.err) == (0, "flota: warning: this may be old: no leader\n")
