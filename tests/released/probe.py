"""Observes what a release makes of the corpus. To record a release: python -m tests.released.probe VERSION

This file also runs with the code of earlier releases, whose own fake node it then uses.
"""

import asyncio
import contextlib
import inspect
import json
import os
import shlex
import shutil
import socketserver
import subprocess
import sys
import tempfile
import threading
from pathlib import Path
from random import Random
from unittest.mock import patch

from google.protobuf.json_format import MessageToDict
from ruamel.yaml import YAML

from flota.cli.arguments.environment import read_environment
from flota.cli.commands.service_create import create
from flota.cli.service.flags import spec_of_flags
from flota.cli.stack.project import load_stack
from flota.manager.orchestrator.model.tasks import new_task
from flota.specs.defaults import with_defaults
from flota.v1.following_pb2 import FollowSpec, ReadCommitRequest
from flota.v1.objects_pb2 import Service
from flota.v1.stack_pb2 import StackRevision
from tests.simulation.virtual_time import run
from tests.unit.worker.node import RUNNING, Completed, Life, Node

CORPUS = Path(__file__).with_name("corpus")
_LINES = [shlex.split(line) for line in (CORPUS / "commands.txt").read_text().splitlines() if not line.startswith("#")]
COMMANDS = {f"create-{words[1]}": words for words in _LINES}
STACKS = YAML(typ="safe").load(CORPUS / "stacks.yml")
SHELL = {"FROM_SHELL": "shell"}


def plain(message):
    return MessageToDict(message, preserving_proto_field_name=True)


def specs_of(case, **read_options):
    """Return the case's service specs by name, as the managers store them."""
    with project_of(case) as folder:
        specs = [_of_command(COMMANDS[case])] if case in COMMANDS else _stack_in(folder, case, read_options).services
    for spec in specs:
        for mount in spec.task.container.mounts:
            mount.source = mount.source.replace(str(folder), "/project")
    return {spec.annotations.name: with_defaults(spec) for spec in specs}


@contextlib.contextmanager
def project_of(case):
    """Enter a folder with the case's files, and the environment of its command."""
    with tempfile.TemporaryDirectory() as scratch, patch.dict(os.environ, SHELL):
        folder = shutil.copytree(CORPUS, Path(scratch).resolve() / "project")
        with contextlib.chdir(folder):
            if case in STACKS:
                Path("compose.yml").write_text(json.dumps(STACKS[case]))
            if case.startswith("followed-"):
                Path(".env").write_text("DB_PASSWORD=committed\nCOLOUR=committed\nCOMMITTED=1\n")
            if case.startswith("shipped-"):
                Path("app.jar").write_text("built")
                Path(".gitignore").write_text("*.jar")
                subprocess.run("git init -q && git add .", shell=True, check=True)
            yield folder


def _stack_in(folder, case, read_options):
    if case.startswith("followed-"):
        return _of_commit(folder, read_options)
    return load_stack(["compose.yml"], (), (), "shop", **({"shipping": True} if case.startswith("shipped-") else {}))


def _of_command(words):
    with create.make_context("create", list(words)) as context:
        flags = context.params
        flags["env"] = read_environment(flags["env_file"], flags["env"], SHELL)
        return spec_of_flags(flags.pop("image"), flags.pop("arguments"), flags, lambda warning: None)


def _of_commit(folder, read_options):
    from flota.checkout.reading import read_commit

    def serve(connection, *_):
        daemon = ["git", "daemon", "--inetd", "--export-all", "--log-destination=none", f"--base-path={folder.parent}"]
        subprocess.run(daemon, stdin=connection, stdout=connection, timeout=60, check=False)

    for line in ("init -qb main", "add -f .", "commit -qm first"):
        subprocess.run(["git", "-c", "user.name=test", "-c", "user.email=test@example.com", *line.split()], check=True)
    with socketserver.TCPServer(("127.0.0.1", 0), serve) as server:
        url = f"git://127.0.0.1:{server.server_address[1]}/project"
        spec = FollowSpec(url=url, branch="main", variables={"COLOUR": "flag"}, variables_secret="values")
        request = ReadCommitRequest(name="shop", spec=spec, **read_options)
        request.variables_file = b"DB_PASSWORD=secret\nPAYMENT_KEY=secret\n"
        request.folder = tempfile.mkdtemp(dir=folder.parent)
        request.private_folder = tempfile.mkdtemp(dir=folder.parent)
        threading.Thread(target=server.serve_forever, args=[0.01]).start()
        try:
            response = asyncio.run(read_commit(request))
        finally:
            server.shutdown()
    assert not response.error
    return response.stack


def first_task(service):
    return new_task(None, service, 1, "n1", RUNNING, 0.0, Random(1))


async def behaviour(task):
    """Run the task with the worker's controller. Return its container's settings, and when its first checks ran."""
    now, checks = asyncio.get_running_loop().time, []
    start = now()

    def failing_check():
        checks.append(round(now() - start, 2))
        return Completed(1, "")

    node = Node(health=failing_check)
    life = Life(node, task)
    await asyncio.sleep(100)
    await life.gone()
    container = node.created[0].task.spec.container
    mounts = [f"{mount.source}:{mount.target}" for mount in container.mounts]
    return {"hostname": container.hostname, "env": list(container.env), "mounts": mounts, "checks": checks[:4]}


async def behaviours(task):
    """Return `behaviour` for the first task of a slot, with the checks of one that replaces a running task."""
    first = await behaviour(task)
    if hasattr(task, "replaces_running"):
        task.replaces_running = True
    return first | {"replacement_checks": (await behaviour(task))["checks"]}


def _observe(case):
    for name, spec in specs_of(case).items():
        task = first_task(Service(id="s1", spec=spec))
        row = {"case": case, "service": name, "spec": plain(spec)}
        # These fields are all that tells a later release which one has stored the objects.
        row["task"] = {key: value for key, value in plain(task).items() if key in ("kind", "slice_ends")}
        row["revision"] = {"lists_warnings": True} if hasattr(StackRevision(), "lists_warnings") else {}
        if not spec.task.container.secrets and not case.startswith("shipped-"):
            row["behaviour"] = run(behaviours(task))
        yield row


def _write(file):
    follows_with_variables = hasattr(FollowSpec(), "variables")
    cases = [case for case in (*COMMANDS, *STACKS) if follows_with_variables or not case.startswith("followed-")]
    ships = "shipping" in inspect.signature(load_stack).parameters
    cases = [case for case in cases if ships or not case.startswith("shipped-")]
    file.write_text("".join(json.dumps(row, sort_keys=True) + "\n" for case in cases for row in _observe(case)))


def _record(version):
    from tests.released import disks

    with tempfile.TemporaryDirectory() as scratch:
        python = disks.release(Path(scratch), version, with_tests=True) / "bin/python"
        subprocess.run([python, "-I", __file__, "--write", disks.HERE / version / "meaning.jsonl"], check=True)


if __name__ == "__main__":
    if sys.argv[1] == "--write":
        _write(Path(sys.argv[2]))
    else:
        _record(sys.argv[1])
