"""Help, tables and messages fit a terminal, and keep their words whole."""

import re
import shlex

import click
import pytest

from flota.cli.help import sections
from flota.cli.main import root
from flota.cli.manual import walk
from flota.cli.output.sizes import listed_size
from flota.cli.output.wrapping import columns_of, wrapped
from flota.v1.types_pb2 import NodeRole, TaskState
from tests.unit.cli.conftest import Flota
from tests.unit.cli.daemon import Daemon
from tests.unit.cli.terminal import on_terminal, screen_of


def too_wide(screen: str, width: int) -> list[str]:
    """The lines that are too wide, although they have several words."""
    lines = [line for line in screen.splitlines() if columns_of(line) > width]
    return [line for line in lines if len(shlex.split(line.removesuffix("\\"))) > 1]


def test_every_help_fits_80_columns_and_has_an_example(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("COLUMNS", "80")
    for context, command, names in walk(click.Context(root, info_name="flota"), root):
        path = context.command_path.split()[1:]
        if path == ["lab"]:
            continue
        screen = screen_of(*path, "--help")
        assert too_wide(screen, 80) == []
        assert "\nExamples:\n" in screen, path
        options = [option for option in command.params if isinstance(option, click.Option) and not option.hidden]
        assert {word for option in options for word in (option.help or "").split()} <= set(screen.split())
        if len(names) > 10 or len(options) > 15:
            assert re.search(r"^ \w+:$", screen, re.MULTILINE), f"{path} needs headings"
        if headings := sections.COMMANDS.get(" ".join(path)):
            assert sorted(" ".join(headings.values()).split()) == sorted(names)


@pytest.mark.parametrize("width", [80, 120])
def test_tables_and_problems_fit(swarm: Daemon, flota: Flota, monkeypatch: pytest.MonkeyPatch, width: int) -> None:
    monkeypatch.setenv("COLUMNS", str(width))
    image = "registry.example.com:5000/shop/web-frontend:2026.1"
    flota("service", "create", "-d", "--no-resolve-image", "--name", "web", "-p", "8080:80", image)
    swarm.run(swarm.cluster.add_node("m2", NodeRole.NODE_ROLE_MANAGER))
    error = "task: non-zero exit (137): out of memory: the node was full (web.1 uses 3GiB)"
    swarm.run(swarm.cluster.add_task("web", 1, "m1", TaskState.TASK_STATE_FAILED, error=error))
    commands = "service ls", "service ps web", "node ls", "service explain web", "status"
    screens = {command: screen_of(*command.split()) for command in commands}
    for screen in screens.values():
        assert too_wide(screen, width) == []
        assert "non-zero" not in screen
    assert set(screens["service ls"].split()) >= set(flota("service", "ls").lines[1].split())
    assert "3GiB" in screens["service ps web"]
    assert re.search(r"critical.*\n  → flota service ps web\n.*\ni advice", screens["status"], re.DOTALL)
    assert error in flota("service", "ps", "--no-trunc", "web").out


def test_a_wrapped_command_means_the_same_to_a_shell() -> None:
    command = "flota service update --schedule '0 3 * * *' --health-cmd 'test -e /a b' --label-add a=b report"
    first, *rest = wrapped(f"To repair it: {command}", 40)
    assert first == "To repair it:"
    assert max(map(len, rest)) <= 40
    assert all(line.endswith(" \\") for line in rest[:-1])
    assert shlex.split("\n".join(rest).replace("\\\n", "")) == shlex.split(command)


def test_sizes_are_dockers_only_for_programs(capsys: pytest.CaptureFixture[str]) -> None:
    assert listed_size(64 << 20) == "67.1MB"
    with on_terminal():
        assert listed_size(64 << 20) == "64MiB"
