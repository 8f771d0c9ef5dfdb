"""A stack's operator follows docs/guides/develop.md on a laptop. No role and no worker's disk has a secret's value."""

import json
import re
import shutil
import subprocess
import tarfile
from collections.abc import Callable
from pathlib import Path

import pytest

from flota.lab import Lab, LabNode
from tests.cluster.daemon.laptop import Laptop, laptop_on
from tests.cluster.git_sync.encrypting import KEY, encrypted
from tests.cluster.git_sync.shop import Shop
from tests.cluster.stacks import secret_search
from tests.cluster.stacks.shell import run_line
from tests.cluster.swarm import LabSwarm
from tests.cluster.waiting import wait_until
from tests.storm import image
from tests.vm.documents import steps

GUIDE = Path(__file__).parents[3] / "docs/guides/develop.md"
GIVEN, DECRYPTED, WRITTEN = "marked-by-flag-51c7", "marked-by-sops-93ad", "marked-in-the-file-07be"
FOLLOWED = """
services:
  web:
    image: busybox:latest
    command: sleep 1000
    init: true
    env_file: app.env
    environment: {VERSION: "%s"}
    secrets: [key]
    deploy: {update_config: {monitor: 100ms}}
secrets:
  key: {x-generate: {length: 24}}
"""
# The stack's revision stores the source file without this secret's content.
EXTRA = f"""
services: {{web: {{secrets: [mail]}}}}
secrets: {{mail: {{content: {WRITTEN}}}}}
"""
COMMANDS = (
    "service inspect notes_web shop_web single",
    "stack export shop",
    "stack diff -c {folder}/compose.yml notes",
    "stack history notes",
    "events --since 1h --until 0s",
    "audit",
    "logs notes",
)


def build_versions(node: LabNode, program: str, folder: Path) -> None:
    """The guide's images notes:1 and notes:2, on a node instead of a registry."""
    folder.mkdir()
    (folder / "Dockerfile").write_text("FROM flask:latest\nWORKDIR /app\nCOPY app.py .\n")
    for version, more in ((1, ""), (2, '\nMAIL_URL = os.environ["MAIL_URL"]\n')):
        (folder / "app.py").write_text(program + more)
        node.flota("image", "build", "-t", f"notes:{version}", str(folder))


def install_psql(folder: Path) -> None:
    """Create `folder`/psql, which runs psql from the database's image."""
    with tarfile.open(image.archive("guide")) as images:
        [layer] = json.load(images.extractfile("manifest.json"))[0]["Layers"]
        (folder / "postgres").mkdir()
        subprocess.run(["tar", "-xC", folder / "postgres"], input=images.extractfile(layer).read(), check=True)
    program = f"{shutil.which('chroot')} {folder}/postgres /usr/lib/postgresql/15/bin/psql"
    (folder / "psql").write_text(f'#!/bin/sh\nexec {program} "$@"\n')
    (folder / "psql").chmod(0o755)


class Terminal:
    """The laptop's shell. A line ends with `# prints: TEXT`, `# fails with: TEXT` or `&`, or only has to succeed."""

    def __init__(self, laptop: Laptop, **variables: str) -> None:
        self.laptop, self.variables = laptop, variables

    def type(self, line: str) -> str:
        print(f"$ {line}")
        if line.endswith("&"):
            running = self.laptop.start(*line.split()[1:-1])
            return wait_until(lambda: running.output, "the command has begun", 60)
        if exported := re.fullmatch(r"export (\w+)=(.*)", line):
            self.variables[exported[1]] = self.type(f'printf %s "{exported[2]}"')
            return ""
        command, outcome, wanted = re.fullmatch(r"(.*?)(?:# (prints|fails with): (.*))?", line).groups("")
        variables = dict(word.split("=", 1) for word in self.laptop.env[1:]) | self.variables
        done = run_line(self.laptop.node, command, self.laptop.directory, variables)
        print(output := done.stdout + done.stderr)
        assert done.returncode == (outcome == "fails with")
        assert wanted in output
        return output


def follow_guide(swarm: LabSwarm, terminal: Terminal) -> None:
    folder, first_version = terminal.laptop.directory, []
    for name, text in steps(GUIDE.read_text()):
        if name == "app.py":
            build_versions(swarm.lab.nodes["w2"], text, folder / "context")
        elif name:
            (folder / name).write_text(text)
        else:
            terminal.type(text)
            first_version = first_version or swarm.tasks("notes_web")
    assert [task.id for task in swarm.tasks("notes_web")] == [task.id for task in first_version]


def follow_encrypted_stack(shop: Shop) -> str:
    """Deploy two commits with a SOPS file, and roll back. Returns the stack's generated secret."""
    shop.as_operator("secret", "create", "shop_age", "-", input=str(KEY)).check_returncode()
    files = {"compose.yml": FOLLOWED % 1, "app.env": encrypted(shop.folder, "app.env", f"TOKEN={DECRYPTED}\n")}
    first = shop.repository.commit(files)
    shop.as_operator("stack", "follow", "shop", "--git", shop.url, "--age-secret", "shop_age").check_returncode()
    shop.runs(first)
    key = shop.flota("exec", "shop_web", "cat", "/run/secrets/key")
    second = shop.repository.commit({"compose.yml": FOLLOWED % 2})
    shop.flota("stack", "sync", "shop")
    shop.runs(second)
    shop.flota("stack", "rollback", "shop")
    seen = shop.flota("exec", "shop_web", "sh", "-c", "echo $VERSION $TOKEN $(cat /run/secrets/key)")
    assert (len(key), seen.split()) == (24, ["1", DECRYPTED, key])
    return key


def everything_readable(swarm: LabSwarm, folder: Path) -> dict[str, bytes]:
    m1, w2 = swarm.lab.nodes["m1"], swarm.lab.nodes["w2"]
    tasks = [task for name in ("notes_db", "notes_web", "shop_web", "single") for task in swarm.tasks(name)]
    found = secret_search.docker_answers(m1, w2, tasks)
    for role in ("viewer", "operator", "admin"):
        m1.flota("user", "create", role, str(folder / role), "--role", role)
        seen = secret_search.api_answers(m1, folder / role, tasks)
        seen |= secret_search.dashboard_pages(m1, folder / role, tasks)
        # The CLI only prints what these calls return, so testing it as admin is enough.
        if role == "admin":
            seen |= secret_search.command_outputs(m1, folder / role, [one.format(folder=folder) for one in COMMANDS])
        found |= {f"{name} by {role}": data for name, data in seen.items()}
    return found


@pytest.mark.slow
@pytest.mark.timeout(900)
@pytest.mark.needs("git", "sops")
def test_the_guide_works_as_written_and_reveals_no_secret(make_lab: Callable[..., Lab], tmp_path: Path) -> None:
    lab = make_lab(1, 2)
    m1, w1, w2 = lab.nodes.values()
    w1.flota("swarm", "leave")
    m1.flota("node", "rm", "--force", "w1")
    m1.flota("node", "update", "--availability=pause", "m1")
    w2.flota("image", "load", "-i", str(image.archive("guide")))
    install_psql(tmp_path)
    with LabSwarm(lab) as swarm, laptop_on(w1, tmp_path, []) as laptop:
        invitation = m1.flota("user", "invite", "ann", "--role=operator", "--stack=notes").strip()
        terminal = Terminal(laptop, INVITATION=invitation)
        follow_guide(swarm, terminal)
        password = terminal.variables["PGPASSWORD"]
        assert len(password) == 32

        (tmp_path / "extra.yml").write_text(EXTRA)
        terminal.type("mv compose.yml.old compose.yml")
        terminal.type("flota stack deploy -d -c compose.yml -c extra.yml notes")
        m1.exec(["flota", "secret", "create", "given", "-"], input=f"{GIVEN}\n")
        flags = ["--name=single", "--secret=source=given,env=GIVEN", "--init", "--update-monitor=100ms"]
        m1.flota("service", "create", *flags, "busybox", "sleep", "1000")
        assert f"\0GIVEN={GIVEN}\0" in m1.flota("exec", "single", "cat", "/proc/1/environ")
        key = follow_encrypted_stack(Shop(swarm, tmp_path))
        wait_until(lambda: [len(one.spec.container.secrets) for one in swarm.tasks("notes_web")] == [2], "it has both")

        values = [value.encode() for value in (password, key, GIVEN, DECRYPTED, WRITTEN)]
        readable = everything_readable(swarm, tmp_path)
        assert [name for name, data in readable.items() if any(value in data for value in values)] == []
        with_specs = ("GetTask", "Watch", "GetStack", "GetServiceHistory")
        for name, control in {
            **{f"{call} by operator": b'TOKEN={{secret "env.TOKEN"}}' for call in with_specs},
            **{f"{call} by viewer": b"TOKEN=(hidden)" for call in with_specs},
            "SubscribeLogs by viewer": b"ready to accept connections",
            "Top by viewer": b"sleep",
            "Top by admin": b"sleep 1000",
            "/services/notes_web by viewer": b"DATABASE_URL",
            "/stacks/notes/edit by operator": b"(hidden by flota)",
            "committed image": b"GIVEN={{secret",
            **{f"{command.format(folder=tmp_path)} by admin": b"web" for command in COMMANDS},
        }.items():
            assert control in readable[name], f"the search does not see what it is meant to see in {name}"
        assert secret_search.files_with(w2.disk, values) == []
        assert [path for path in secret_search.files_with(m1.disk, values) if "raft" not in path.parts] == []
        m1.flota("backup", "create", str(tmp_path / "backup"))
        assert password.encode() in (tmp_path / "backup").read_bytes()

        # The logs and the password outlast the stack and its leader.
        terminal.type("flota stack rm notes  # prints: the generated secret notes_db is kept")
        terminal.type("flota logs --since 1h --grep Error notes  # prints: KeyError: 'MAIL_URL'")
        m1.flota("node", "promote", "w2")
        wait_until(lambda: not m1.exec(["flota", "node", "demote", "m1"], check=False).returncode, "w2 manages")
        wait_until(
            lambda: w2.flota("node", "ls", "--format={{.ManagerStatus}}", check=False).split() == ["Leader"], "w2 leads"
        )
        w2.flota("stack", "deploy", "-d", "--prune", "-c", str(tmp_path / "compose.yml"), "notes")
        query = f"PGPASSWORD={password} psql -h db -U postgres -Atc 'table notes'; echo $POSTGRES_PASSWORD"
        wait_until(
            lambda: w2.flota("exec", "notes_db", "sh", "-c", query, check=False) == f"first note\n{password}\n",
            "the database has its data and its password",
            120,
            0.5,
        )
