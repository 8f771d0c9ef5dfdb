"""The containers of a generated project see the same after `flota stack deploy` as after `docker compose up -d`.

`_is_in_manual` has the differences that docs/reference/compose.md lists, under "What containers see".
"""

import re
import shutil
from collections.abc import Collection, Iterator
from pathlib import Path

import pytest

from flota.lab import busybox
from tests.cluster.labs import lab_up
from tests.cluster.stacks.docker_host import DockerHost
from tests.cluster.stacks.running_projects import DOCKERFILE, IMAGES, SHELL, Keys, Project, targets_of
from tests.cluster.waiting import wait_until
from tests.examples import EXPLORED, soak

pytestmark = [
    pytest.mark.slow,
    pytest.mark.needs("docker", "runc", "compose-newest"),
    pytest.mark.xdist_group("like-compose"),
]

# The sizes of the projects in the full run, by seed. Each has another source of its files and name.
SERVICES = {0: 14, 1: 8, 2: 8}
NEW_FOLDERS = ("/data/missing", "/data/added")

# By service, or "node", and by subject.
type Seen = dict[tuple[str, str], str]


@pytest.fixture(scope="module")
def host(tmp_path_factory: pytest.TempPathFactory) -> Iterator[DockerHost]:
    with lab_up(managers=1, workers=0) as lab:
        host = DockerHost(lab, tmp_path_factory.mktemp("projects"), with_database=False)
        (context := host.folder / "image").mkdir()
        (context / "Dockerfile").write_text(DOCKERFILE)
        shutil.copy(Path(__file__).with_name("probe.sh"), context)
        busybox.write_archive(host.folder / "busybox.tar")
        host.sh("docker load -q -i busybox.tar")
        for image in IMAGES:
            host.sh(f"DOCKER_BUILDKIT=0 docker build -q --network none --target {image} -t probe:{image} image")
        host.sh(f"docker save -o probe.tar {' '.join(f'probe:{image}' for image in IMAGES)}")
        host.sh("flota image load -i probe.tar")
        yield host


class Copy:
    """One tool's copy of a project."""

    tool: str
    # The first digits of its published ports.
    ports: str
    up: str

    def __init__(self, host: DockerHost, project: Project) -> None:
        self.host, self.project = host, project
        self.folder = f"{self.tool}/{project.folder}"
        self.variables = {**SHELL, "PORTS": self.ports, "DOCKER_BUILDKIT": "0", "COMPOSE_PROGRESS": "quiet"}

    def sh(self, line: str) -> str:
        return self.host.sh(line, self.folder, 600, self.variables)

    def entering(self, service: str) -> str:
        raise NotImplementedError

    def bring_up(self, round: int) -> Seen:
        self.project.write(self.host.folder / self.tool)
        self.sh(self.up)
        seen: Seen = {}
        for service in self.project.services:
            line = f"{self.entering(service)} /bin/look {round} {' '.join(self.project.names_for(service))}"
            printed = wait_until(lambda line=line: self.host.run(line).stdout, f"{service} runs with {self.tool}")
            seen |= _parsed(service, printed)
        fetch = f"timeout 5 busybox wget -qO- http://$address:{self.ports}$port/ 2>/dev/null"
        script = f"""for address in 127.0.0.1 {self.host.node.address}; do for port in {" ".join(self.project.ports())}
            do echo "port $port at $address=$({fetch})"; done; done"""
        return seen | _parsed("node", self.sh(script))


class OfCompose(Copy):
    tool, ports, up = "compose", "21", "docker compose up -d"

    def entering(self, service: str) -> str:
        return f"docker exec {self.project.keys_of(service).get('container_name', f'{self.project.name}-{service}-1')}"

    def containers(self) -> dict[str, str]:
        """Return the id of each service's container."""
        return dict(map(str.split, self.sh("docker compose ps --format '{{.Service}} {{.ID}}'").splitlines()))


class OfFlota(Copy):
    tool, ports, up = "flota", "22", "flota stack deploy"

    def entering(self, service: str) -> str:
        return f"flota exec {self.project.name}_{service}"


def _parsed(service: str, printed: str) -> Seen:
    # A default hostname is a container's id.
    lines = (re.sub(r"=[0-9a-f]{12}(?=\.|$)", "=ID", line).partition("=") for line in printed.splitlines())
    return {(service, subject.strip()): value for subject, _, value in lines}


def _is_in_manual(subject: str, theirs: str | None, ours: str | None, keys: Keys, is_restarted: bool) -> bool:
    """`is_restarted` says that Compose has restarted the service's container, and flota has replaced it."""
    is_root = keys.get("user", "www-data" if keys.get("image") == "probe:user" else "root") == "root"
    match subject.split():
        case ["mode", "/settings" | "/run/secrets/token"]:
            return ours == "-r--r--r--"
        case ["access", path] if not path.startswith("/data/"):
            return (theirs, ours) == (None, "ro")
        case [_, path] if path.startswith(NEW_FOLDERS) and not is_root:
            # The user can write to the folder only with flota.
            return theirs in (None, "no", "0:0") and ours not in (None, "no", "0:0")
        case [_, path] if path.endswith("/round-1"):
            folder = path.removesuffix("/round-1")
            return ours is None and (folder == "/data/anonymous" or (is_restarted and folder not in targets_of(keys)))
        case ["mode" | "writable", path] if path.startswith("/scratch/"):
            return is_restarted and theirs in ("drwxr-xr-x", "no")
        case ["owner", "/srv/new" | "/srv/new/folder"]:
            return theirs == "0:0" and ours is not None
        case [process, "limit", "open", "files"]:
            limit = keys.get("ulimits", {}).get("nofile")
            if limit is None:
                return ours is not None and ours.startswith("1024:")
            # With runc, an exec does not get the soft limit.
            return process == "exec" and ours == f"{limit['soft']}:{limit['hard']}"
        case [_, "oom_score_adj"]:
            return ours in ("50", "550", "1000") and int(ours) > int(theirs or 0)
        case ["exec", "variable", "TERM"]:
            return "tty" in keys and (theirs, ours) == (None, "xterm")
    return False


def _differences(project: Project, theirs: Seen, ours: Seen, restarted: Collection[str] = ()) -> list[str]:
    found = []
    for service, subject in sorted(key for key in {*theirs, *ours} if theirs.get(key) != ours.get(key)):
        values = theirs.get((service, subject)), ours.get((service, subject))
        keys = project.keys_of(service) if service in project.services else {}
        if subject != "start" and not _is_in_manual(subject, *values, keys, service in restarted):
            found.append(f"{service}: {subject}: {values[1]!r}, with Compose {values[0]!r}")
    return found


def _started_again(before: Seen, after: Seen) -> set[str]:
    return {key[0] for key in before if key[1] == "start" and before[key] != after[key]}


@pytest.mark.timeout(1200)
@pytest.mark.parametrize("seed", [*SERVICES, *soak(range(len(SERVICES), EXPLORED // 500))])
def test_containers_see_what_they_do_with_compose(host: DockerHost, seed: int) -> None:
    project = Project(seed, SERVICES.get(seed, 12))
    compose, flota = OfCompose(host, project), OfFlota(host, project)
    try:
        theirs, ours = compose.bring_up(1), flota.bring_up(1)
        assert {service for service, subject in ours if subject == "arguments"} == set(project.services)
        differences = _differences(project, theirs, ours)

        containers = compose.containers()
        project.change()
        theirs_later, ours_later = compose.bring_up(2), flota.bring_up(2)
        started = _started_again(theirs, theirs_later)
        recreated = {service for service, id in compose.containers().items() if id != containers[service]}
        differences += ["After the change:"]
        differences += _differences(project, theirs_later, ours_later, started - recreated)
        differences += [f"{one}: only one tool restarts it" for one in started ^ _started_again(ours, ours_later)]
        assert len(differences) == 1, "\n".join([*differences, f"The files are in {host.folder / flota.folder}"])
    finally:
        host.run(f"docker compose -p {project.name} down --volumes --timeout 0")
        host.run(f"flota stack rm --volumes {project.name}")
