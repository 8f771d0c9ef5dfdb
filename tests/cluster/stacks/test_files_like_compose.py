"""One project goes through the same events with Docker Compose and with flota, and its containers list their files.

Before each event, a container adds `upload` to each storage, and changes `edited` and `filled` where it finds them.
A new image or commit changes `code` and `edited`, but never `filled`. Each difference is a row of the manual.
"""

import json
from collections.abc import Callable
from pathlib import Path

import pytest

from flota.lab import Lab, busybox
from tests.cluster.stacks.docker_host import DockerHost
from tests.cluster.waiting import wait_until

MANUAL = Path(__file__).parents[3] / "docs/reference/storage.md"
DOCKERFILE = """\
FROM busybox
COPY files /app/
COPY files /named/
VOLUME /app /data /var/cache/app
CMD ["sleep", "1d"]
"""
PATHS = {
    "one": ("/app", "/data", "/var/cache/app", "/named", "/bind", "/unnamed", "/tmpfs", "/site", "/conf"),
    "two": ("/app", "/data", "/site"),
}
EVENTS = RESTART, IMAGE, FILE, VARIABLE, REMOVAL = "restart", "new image", "changed file", "variable", "removal"
# It prints the files, writes, and prints them again.
SCRIPT = """
list() { for file in $(find PATHS -type f); do echo "$1 $file $(cat $file)"; done; }
list found
for path in PATHS; do
    [ -w $path ] || continue
    echo mine >$path/upload
    [ ! -e $path/code ] || echo mine | tee $path/edited >$path/filled
done 2>/dev/null
list left
"""
KEPT, GONE, REPLACED = "kept", "gone", "replaced"
EMPTIED, RESTORED = {"upload": (KEPT, GONE)}, dict.fromkeys(("edited", "filled"), (KEPT, REPLACED))
NEW_TASKS = RESTART, IMAGE, FILE, VARIABLE
OF_IMAGE = "a new image has other files in a `VOLUME`"
OF_REPLICAS = "one of several replicas is replaced, or a job runs again"
# The first cell of a row of the manual; services and paths; events; what Compose and flota do to each file.
DIFFERENCES = [
    (OF_IMAGE, ["one /app"], [IMAGE], dict.fromkeys(("code", "edited"), (KEPT, REPLACED))),
    (OF_IMAGE, ["two /app"], [IMAGE], {"code": (KEPT, REPLACED)}),
    (OF_IMAGE, ["one /app", "two /app"], [REMOVAL], {"code": (REPLACED, KEPT)}),
    ("a variable or secret changes", ["one /app"], [VARIABLE], RESTORED),
    ("a shipped file changes", ["one /tmpfs"], [FILE], EMPTIED),
    (
        "a task with an unnamed volume or a transient `VOLUME` is replaced",
        ["one /unnamed", "one /var/cache/app"],
        NEW_TASKS,
        EMPTIED,
    ),
    (OF_REPLICAS, ["two /data"], NEW_TASKS, EMPTIED),
    (OF_REPLICAS, ["two /app"], NEW_TASKS, EMPTIED | RESTORED),
    (OF_REPLICAS, ["two /site"], [RESTART, IMAGE, VARIABLE], EMPTIED | RESTORED),
    (OF_REPLICAS, ["two /site"], [FILE], EMPTIED | {"filled": (KEPT, REPLACED)}),
    (
        "a project with shipped files is removed and deployed again",
        ["one /site", "two /site"],
        [REMOVAL],
        EMPTIED | RESTORED,
    ),
]


def write_files(folder: Path, version: int, names: tuple[str, ...] = ("code", "edited", "filled")) -> None:
    folder.mkdir(parents=True, exist_ok=True)
    for name in names:
        (folder / name).write_text(f"{version if name != 'filled' else 1}\n")


class Project:
    """One tool's copy of the project."""

    tool: str
    up: str
    restart: str
    down: str
    # The command that enters the first replica of a service.
    entering: str

    def __init__(self, host: DockerHost) -> None:
        self.host, self.folder = host, host.folder / self.tool
        self.image, self.variable = 1, 1
        self._left: dict[tuple[str, str], str] = {}
        (self.folder / "bind").mkdir(parents=True)
        for name in ("site-one", "site-two", "conf"):
            write_files(self.folder / name, 1)
        self.deploy()
        self.inspect()

    def deploy(self) -> None:
        common = {
            "image": f"app:{self.image}",
            "environment": {"NUMBER": str(self.variable)},
            "stop_grace_period": "0s",
        }
        quick = {"update_config": {"monitor": "1s", "parallelism": 0}}
        mounts = ["named:/named", f"{self.folder}/bind:/bind", "/unnamed", "./site-one:/site", "./conf:/conf:ro"]
        services = {
            "one": common | {"volumes": mounts, "tmpfs": ["/tmpfs"], "deploy": quick},
            "two": common | {"volumes": ["./site-two:/site"], "deploy": quick | {"replicas": 2}},
        }
        project = {"name": "shop", "services": services, "volumes": {"named": {}}}
        (self.folder / "compose.yml").write_text(json.dumps(project))
        self.host.sh(self.up, self.tool)

    def undergo(self, event: str) -> None:
        self.image += event == IMAGE
        self.variable += event == VARIABLE
        for name in ("site-one", "site-two", "conf") if event == FILE else ():
            write_files(self.folder / name, 2, ("code", "edited"))
        if event in (RESTART, REMOVAL):
            self.host.sh(self.restart if event == RESTART else self.down, self.tool)
        if event != RESTART:
            self.deploy()

    def inspect(self) -> dict[tuple[str, str], str]:
        """Return what has become of each file since the last call, by service and path."""
        seen: dict[str, dict[tuple[str, str], str]] = {"found": {}, "left": {}}
        for service, paths in PATHS.items():
            (self.folder / "script").write_text(SCRIPT.replace("PATHS", " ".join(paths)))
            line = f"{self.entering.format(service)} sh <script"
            printed = wait_until(lambda line=line: self.host.run(line, self.tool).stdout, f"{service} runs")
            for when, file, text in map(str.split, printed.splitlines()):
                seen[when][service, file] = text
        before, found, self._left = self._left, seen["found"], seen["left"]
        return {
            key: GONE if key not in found else KEPT if found[key] == before.get(key) else REPLACED
            for key in before | found
        }


class OfCompose(Project):
    tool, entering = "compose", "docker exec -i shop-{}-1"
    up, restart, down = "docker compose up -d --pull never", "docker compose restart", "docker compose down"


class OfFlota(Project):
    tool, entering = "flota", "flota exec -i shop_{}.1"
    up = "flota stack deploy --ship-files --resolve-image never -c compose.yml shop"
    restart, down = "flota service restart shop_one shop_two", "flota stack rm shop"


@pytest.mark.slow
@pytest.mark.needs("docker", "runc", "compose-newest")
@pytest.mark.timeout(600)
def test_the_files_differ_only_as_the_manual_says(make_lab: Callable[..., Lab], tmp_path: Path) -> None:
    host = DockerHost(make_lab(managers=1, workers=0), tmp_path, with_database=False)
    busybox.write_archive(tmp_path / "busybox.tar")
    host.sh("docker load -q -i busybox.tar")
    for version in (1, 2):
        write_files(tmp_path / "image/files", version)
        (tmp_path / "image/Dockerfile").write_text(DOCKERFILE)
        host.sh(f"DOCKER_BUILDKIT=0 docker build -q --network none -t app:{version} image")
    host.sh("docker save -o app.tar app:1 app:2")
    host.sh("flota image load -i app.tar")

    projects, differences = (OfCompose(host), OfFlota(host)), {}
    for event in EVENTS:
        for project in projects:
            project.undergo(event)
        compose, flota = (project.inspect() for project in projects)
        assert compose.keys() == flota.keys()
        assert flota["one", "/named/upload"] == flota["one", "/bind/upload"] == KEPT
        differences |= {(event, *key): (compose[key], flota[key]) for key in compose if compose[key] != flota[key]}

    assert differences == {
        (event, service, f"{path}/{file}"): outcomes
        for _, places, events, files in DIFFERENCES
        for service, path in map(str.split, places)
        for event in events
        for file, outcomes in files.items()
    }
    assert [row for row, *_ in DIFFERENCES if f"\n| {row} |" not in MANUAL.read_text()] == []
