"""The commands of the guides work as typed.

All are parsed. Those that need only a manager also run, in the page's order. Commands that would reach another machine
never run here.
"""

import copy
import re
import shlex
from collections.abc import Iterator
from itertools import takewhile
from pathlib import Path

import click
import pytest

from flota.cli.main import root
from flota.v1.backups_pb2 import BackupTarget
from tests.unit.cli.conftest import Flota
from tests.unit.cli.daemon import Daemon
from tests.unit.documents import DOCS, FENCED

every_guide = pytest.mark.parametrize("guide", sorted((DOCS / "guides").glob("*.md")), ids=lambda page: page.name)
RUNS = re.compile(
    r"service (create|update|scale|explain|history|rebalance|ps|logs)|stack (logs|ps|services|ls)|logs (?!--purge)"
    r"|swarm update|network create|node (ls|update)|route |monitoring export|stack deploy -c monitoring/"
    r"|secret rm|audit"
)


def words_of(line: str) -> list[str]:
    return list(takewhile(lambda word: word[:1] not in ("|", "<", ">", "&"), shlex.split(line, comments=True)))


def typed(guide: Path) -> Iterator[list[str]]:
    """The arguments of each command in the page's code blocks."""
    code = "\n".join(FENCED.findall(guide.read_text())).replace("\\\n", " ")
    # A script's variable may stand for a number.
    code = re.sub(r"\$\{\w+:\?[^}]*\}", "1", code)
    return map(words_of, re.findall(r"(?:^(?:[$#] )?|[|&] )(?:[A-Z_]+=\S+ )*flota (.+)", code, re.MULTILINE))


def parse(words: list[str]) -> None:
    """Raises click.UsageError."""
    command: click.Command = root
    while isinstance(command, click.Group):
        context = click.Context(command)
        _, command, words = command.resolve_command(context, command.make_parser(context).parse_args(list(words))[1])
    command.make_context(command.name, words)


@every_guide
def test_commands_are_complete_and_valid(guide: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    for kind in (click.File, click.Path):
        monkeypatch.setattr(kind, "convert", lambda self, value, param, ctx: value)
    for words in typed(guide):
        parse(words)
    # Prose may name a command without its arguments. A table of commands may not.
    prose = FENCED.sub("", guide.read_text())
    tables = "".join(re.findall(r"^\| command \|.*\n(?:\|.*\n)+", prose, re.MULTILINE))
    for line in re.findall(r"`flota ([^`]+)`", prose):
        try:
            parse(words_of(line))
        except click.MissingParameter:
            assert f"`flota {line}`" not in tables


@pytest.mark.slow
@every_guide
def test_a_manager_accepts_the_commands(
    guide: Path, swarm: Daemon, flota: Flota, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.chdir(tmp_path)
    for name, value in re.findall(r"^([A-Z_]+)=(\S+) flota ", guide.read_text(), re.MULTILINE):
        monkeypatch.setenv(name, value)
    commands = [words for words in typed(guide) if RUNS.match(" ".join(words))]
    _create_what_the_page_assumes(swarm, flota, commands)
    for words in commands:
        # No task runs here, so nothing is waited for.
        detach = ["--detach"] * bool(re.match("service (create|update|scale)|stack deploy", " ".join(words)))
        done = flota(*words[:2], *detach, *(word for word in words[2:] if word not in ("--follow", "--wait")))
        assert done.status == 0, (words, done.err)


def _create_what_the_page_assumes(swarm: Daemon, flota: Flota, commands: list[list[str]]) -> None:
    text = "\n".join(map(" ".join, commands))
    swarm.run(swarm.cluster.add_node("w1"))
    if "--wait old" in text:
        swarm.run(swarm.cluster.add_node("old"))
    node = copy.deepcopy(swarm.cluster.node("w1"))
    node.description.subnets.append("10.0.0.0/24")
    swarm.run(swarm.cluster.put(node))
    for node in map(copy.deepcopy, list(swarm.cluster.store.nodes)) if "--node-tunnels" in text else ():
        node.description.reach.key.SetInParent()
        swarm.run(swarm.cluster.put(node))
    swarm.run(swarm.cluster.put(BackupTarget(id="nas", name="nas", url="/mnt/nas")))
    for kind, name in set(re.findall(r"--(secret|config)\S* source=([\w-]+)", text)):
        flota(kind, "create", name, __file__)
    services = {
        "web": "--replicas 2 --route web.example.com",
        "shop_web": "--label com.docker.stack.namespace=shop",
        "shop_db": "--mount source=shop_data,target=/data",
        "notes_web": "--label com.docker.stack.namespace=notes",
        "postgres_pg": "",
        "redis_redis": "",
        "billing": "",
        "scratch": "",
    }
    for name, flags in services.items():
        if name.partition("_")[0] in text and f"--name {name} " not in text:
            assert flota("service", "create", "-d", "--name", name, *flags.split(), "shop:1").status == 0
    if "web.2" in text:
        swarm.run(swarm.cluster.add_task("web", 2, "m1"))
