"""Escape sequences in untrusted names never reach the terminal."""

import json
import re
import sys

import pytest

from flota.cli.main import main
from flota.terminal.output.colours import painted
from flota.terminal.output.screen import echo, guarded, order
from flota.terminal.output.tables import Column, print_rows
from flota.v1.types_pb2 import TaskState
from tests.unit.cli.conftest import Flota
from tests.unit.cli.daemon import Daemon
from tests.unit.cli.terminal import on_terminal, screen_of

NAME = "w1\x1b[2K\x1b]0;title\x07"


def test_escape_sequences_in_names_are_replaced(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("TERM", "xterm")
    monkeypatch.delenv("NO_COLOR", raising=False)
    with on_terminal() as terminal, guarded():
        print_rows([Column("Hostname", "HOSTNAME")], [{"Hostname": NAME}])
        print(NAME, file=sys.stderr)
        echo(painted("red", "red", "\tü"))
        order("\x1b[H")
    said = r"w1\x1b[2K\x1b]0;title\x07" + "\n"
    assert terminal.getvalue() == f"HOSTNAME\n{said}{said}\x1b[31mred\x1b[0m\tü\n\x1b[H"


def test_main_filters_escape_sequences_from_its_output() -> None:
    with on_terminal() as terminal:
        assert main(["config", "inspect", "--host", "unix:///\x1b]0;title\x07"]) != 0
        assert main(["--host", "unix:///\x1b]0;title\x07", "info"]) != 0
    assert "title" in terminal.getvalue()
    assert "\x1b" not in terminal.getvalue()


def test_piped_output_is_not_filtered(capsys: pytest.CaptureFixture[str]) -> None:
    with guarded():
        print(NAME)
    assert capsys.readouterr().out == f"{NAME}\n"


def test_a_users_text_adds_neither_lines_nor_colours(swarm: Daemon, flota: Flota) -> None:
    text = "/a\x1b[35m\nforged"
    flota("service", "create", "-d", "--name", "web", "--workdir", text, "--label", f"note={text}", "busybox")
    swarm.run(swarm.cluster.add_task("web", 1, "m1", TaskState.TASK_STATE_FAILED, error=text))
    for command in (
        "service inspect --pretty web",
        "service ps --no-trunc web",
        "service explain --history web",
        "service update --dry-run --workdir /b web",
        f"service update --dry-run --label-add {text}=1 web",
        "status",
        f"service rm {text}",
    ):
        piped = flota(*command.split(" "))
        for output in (piped.out + piped.err, screen_of(*command.split(" "))):
            assert "[35m" in output, command
            assert not re.search("\x1b\\[35m|^forged", output, re.MULTILINE), command
    assert json.loads(flota("service", "inspect", "web").out)[0]["Spec"]["Labels"] == {"note": text}
    templated = screen_of("service", "inspect", "--format", "\x1b[31m{{.Spec.Labels.note}}", "web")
    assert templated.startswith("\x1b[31m/a\\x1b[35m")
