"""Seeded programs change their files under Docker Compose and under flota, and then compare what they see.

Compose has bind mounts, into which a commit is checked out. flota has shipped files. Between the programs' turns come
commits, rollbacks, changed variables and crashes. Each difference must be a row of the manual's table.
"""

import json
import shlex
from collections.abc import Callable
from pathlib import Path
from random import Random

import pytest

from flota.lab import Lab, busybox
from tests.cluster.stacks.docker_host import DockerHost
from tests.cluster.waiting import wait_until

MANUAL = Path(__file__).parents[3] / "docs/reference/storage.md"
SERVICES = [f"s{number}" for number in range(4)]
COMMIT, ROLLBACK, VARIABLE, CRASH = "commit", "rollback", "variable", "crash"
EVENTS = [COMMIT, ROLLBACK, VARIABLE, CRASH, COMMIT, VARIABLE, ROLLBACK, COMMIT, CRASH, COMMIT, ROLLBACK, VARIABLE]
# git refuses to pull over an edit, so a program edits only files that no commit changes.
CODE = ["index", "run.sh", "lib/a", "lib/b", "views/page", "views/deep/part"]
SEEDS = {"settings": "text\n", "data/pages": "text\n", "app.db": "SQLite\0rows"}
OWN = ["upload", "cache/page", "cache/deep/page", "lib/compiled", "data/new", "app.pid"]
MAIN = "cat /proc/sys/kernel/random/uuid >/tmp/run; trap 'exit 1' USR1; sleep 1d & wait"
LIST = """
for path in $(find /site /conf /data); do
    echo "$path|$(stat -c '%F %a %u:%g|%y' $path)|$([ -d $path ] || md5sum <$path)"
done
"""
NEWER = "a shipped file changes"

type Files = dict[str, str]


def next_commit(files: Files, rng: Random) -> Files:
    changed = dict(files)
    for name in rng.sample(CODE, 3):
        if name in changed and rng.random() < 0.3:
            del changed[name]
        else:
            changed[name] = f"{rng.random()}\n"
    return changed


def turn(rng: Random) -> str:
    """Return a script with some of a program's actions. An action on a missing file fails under both tools."""
    lines = []
    for _ in range(5):
        own = f"{rng.choice(['/site', '/site', '/data'])}/{rng.choice(OWN)}"
        seed, anything = f"/site/{rng.choice(list(SEEDS))}", f"/site/{rng.choice([*CODE, *SEEDS, *OWN])}"
        lines += rng.choices(
            [
                f"mkdir -p $(dirname {own}); echo {rng.random()} >{own}",
                f"echo {rng.random()} >>{seed}",
                f"touch -c {anything}",
                f"mkdir -p $(dirname {own}); touch {own}",
                f"rm -f {anything}",
                f"rm -rf /site/{rng.choice(['cache', 'views', 'lib'])}",
                f"chmod {rng.choice(['600', '755', '666'])} {anything}",
                f"chown {rng.choice(['33:33', '1000:0'])} {anything}",
                f"chown 33:33 /site/{rng.choice(['cache', 'data'])}",
            ],
            [4, 3, 2, 1, 2, 1, 2, 2, 1],
        )
    return "\n".join(lines)


def check_out(folder: Path, before: Files, after: Files) -> None:
    """Change only the files that differ, as git does."""
    for name in sorted(before.keys() - after.keys()):
        (file := folder / name).unlink(missing_ok=True)
        for parent in (one for one in file.parents if folder in one.parents):
            if parent.is_dir() and not any(parent.iterdir()):
                parent.rmdir()
    for name, text in sorted(after.items() - before.items()):
        (file := folder / name).unlink(missing_ok=True)
        file.parent.mkdir(parents=True, exist_ok=True)
        file.write_text(text)
        file.chmod(0o755 if name.endswith(".sh") else 0o644)


class Tool:
    def __init__(self, host: DockerHost, name: str, up: str, entering: str) -> None:
        self.host, self.name, self.up, self.entering = host, name, up, entering
        self.folder, self.files = host.folder / name, {}

    def bring(self, files: Files, variable: int, *, is_rollback: bool = False) -> None:
        for folder in (*SERVICES, "conf"):
            check_out(self.folder / folder, self.files, files)
        self.files = files
        quick = {"monitor": "100ms"}
        services = {
            name: {
                "image": "app:1",
                "command": ["sh", "-c", MAIN],
                "environment": {"NUMBER": str(variable)},
                "stop_grace_period": "0s",
                "restart": "always",
                "volumes": [f"./{name}:/site", "./conf:/conf:ro"],
                "deploy": {"update_config": quick, "rollback_config": quick},
            }
            for name in SERVICES
        }
        (self.folder / "compose.yml").write_text(json.dumps({"name": "shop", "services": services}))
        self.host.sh("flota stack rollback shop" if is_rollback and self.name == "flota" else self.up, self.name)

    def inside(self, service: str, script: str) -> str:
        return self.host.run(f"{self.entering.format(service)} sh -c {shlex.quote(script)}", self.name).stdout

    def crash(self) -> None:
        before = {name: self.inside(name, "cat /tmp/run") for name in SERVICES}
        for name in SERVICES:
            self.inside(name, "kill -USR1 1")
        for name in SERVICES:
            wait_until(lambda name=name: self.inside(name, "cat /tmp/run") not in ("", before[name]), "a restart", 90)

    def listing(self, service: str, script: str = "") -> dict[str, list[str]]:
        lines = wait_until(lambda: self.inside(service, f"{script}\n{LIST}"), f"{service} runs").splitlines()
        return {path: rest for path, *rest in (line.split("|") for line in lines)}


def seen(before: dict[str, list[str]], after: dict[str, list[str]]) -> dict[tuple[str, str], object]:
    """Return each entry's type, mode and owner, its content, and for a file whether it has become newer."""
    found: dict[tuple[str, str], object] = {}
    for path, (attributes, time, content) in after.items():
        found |= {(path, "attributes"): attributes, (path, "content"): content}
        if content and path in before:
            found[path, "is newer"] = time > before[path][1]
    return found


@pytest.mark.slow
@pytest.mark.needs("docker", "runc", "compose-newest")
@pytest.mark.timeout(900)
def test_a_program_sees_its_folders_as_under_compose(make_lab: Callable[..., Lab], tmp_path: Path) -> None:
    host = DockerHost(make_lab(managers=1, workers=0), tmp_path, with_database=False)
    busybox.write_archive(tmp_path / "busybox.tar")
    (tmp_path / "image").mkdir()
    (tmp_path / "image/Dockerfile").write_text("FROM busybox\nVOLUME /data\n")
    host.sh("docker load -q -i busybox.tar && DOCKER_BUILDKIT=0 docker build -q --network none -t app:1 image")
    host.sh("docker save -o app.tar app:1 && flota image load -i app.tar")
    deploy = "flota stack deploy --ship-files --resolve-image never -c compose.yml shop"
    tools = (
        Tool(host, "compose", "docker compose up -d --pull never", "docker exec shop-{}-1"),
        Tool(host, "flota", deploy, "flota exec shop_{}"),
    )
    rng, programs = Random(0), {name: Random(name) for name in SERVICES}
    state = former = (SEEDS | dict.fromkeys(CODE, "1\n"), 0)
    for tool in tools:
        tool.bring(*state)

    differences, rows = [], set()
    for number, event in enumerate(EVENTS):
        scripts = {name: turn(program) for name, program in programs.items()}
        before = [{name: tool.listing(name, scripts[name]) for name in SERVICES} for tool in tools]
        files, variable = state
        changes = {COMMIT: (next_commit(files, rng), variable), VARIABLE: (files, number + 1), ROLLBACK: former}
        former, state = state, changes.get(event, state)
        for tool in tools:
            tool.crash() if event == CRASH else tool.bring(*state, is_rollback=event == ROLLBACK)
        for name in SERVICES:
            compose, flota = (seen(old[name], tool.listing(name)) for tool, old in zip(tools, before, strict=True))
            for key in sorted(compose.keys() | flota.keys()):
                outcomes = compose.get(key), flota.get(key)
                if key[0].startswith("/conf/") and state[0] != files and outcomes == (False, True):
                    rows.add(NEWER)
                elif outcomes[0] != outcomes[1]:
                    differences.append(f"{number} {event}, {name} {' '.join(key)}: {outcomes}")

    assert not differences, "\n".join(differences)
    assert [row for row in rows if f"\n| {row} |" not in MANUAL.read_text()] == []
