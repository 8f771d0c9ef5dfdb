"""Help, tables and messages fit a terminal, and keep their words whole."""

import re
import shlex
from dataclasses import replace

import click
import pytest
from ruamel.yaml import YAML

from flota.cli.help import sections
from flota.cli.main import root
from flota.cli.manual import walk
from flota.specs.services.convergence import Progress, TaskLine
from flota.terminal.output.narrow_tables import fitted
from flota.terminal.output.sizes import listed_size
from flota.terminal.output.tables import Column, print_rows
from flota.terminal.output.wrapping import columns_of, remedy_lines, wrapped
from flota.terminal.progress.progress import PlainDisplay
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
        words = {word for option in options for word in re.findall(r"[^\s,]+", option.help or "")}
        assert words <= set(re.findall(r"[^\s,]+", screen))
        assert max(map(len, screen.partition("\nOptions:")[2].splitlines())) <= 80, path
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


def test_each_step_of_a_remedy_has_a_line() -> None:
    steps = ["check the managers' clocks", "flota exec web sh -c 'a; b'", "if it is gone: flota node rm w1"]
    assert remedy_lines("; ".join(steps), "") == [f"→ {step}" for step in steps]


def test_a_narrow_table_keeps_the_state_in_its_row() -> None:
    lines = fitted(["NAME", "REPLICAS", "IMAGE"], [["web", "0/1 (1 given up)", "busybox"]], 25)
    assert list(lines) == ["NAME  REPLICAS", "web   0/1 (1 given up)", "  image: busybox"]


def test_a_value_adds_no_row_to_the_table_of_a_template() -> None:
    with on_terminal() as terminal:
        print_rows([Column("A", "A")], [{"A": "a\nb"}], 'table {{.A}} {{.Label "k"}}', labels=[{"k": "c\nd"}])
    assert terminal.getvalue().splitlines() == ["A K", r"a\nb c\nd"]


def test_yaml_keeps_control_characters_in_a_text_of_several_lines(capsys: pytest.CaptureFixture[str]) -> None:
    rows = [{"A": f"a{control}b\nc"} for control in ("\x1b[35m", "\r", "\x07", "\x85")]
    print_rows([], rows, "yaml")
    assert YAML(typ="safe").load(capsys.readouterr().out) == rows


def test_piped_progress_has_a_cause_once(capsys: pytest.CaptureFixture[str]) -> None:
    display = PlainDisplay(several=False)
    progress = Progress(0, 1, "tasks", (TaskLine("1", "rejected", 0, "m1", "no such path"),), False, "", "")
    display.show("web", progress, None)
    display.show("web", replace(progress, message="task web.1 on m1 is rejected: no such path", is_stalled=True), None)
    assert capsys.readouterr().out.count("no such path") == 1
