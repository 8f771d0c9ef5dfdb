"""The operations, in the order in which they run. Reads come first, so that `--only` gives them the same swarm."""

import shlex
from collections.abc import Callable
from typing import NamedTuple

from bench.operations import fixtures as f
from bench.operations.scene import Scene

# The interfaces to flota, and the program that flota is compared with.
COMMAND, DOCKER, PYTHON, DASHBOARD, PEER = "flota", "docker", "Python", "dashboard", "peer"
_CALLS = 20
_JOB_TASKS = 50

type Fixture = Callable[[Scene], None]


class Size(NamedTuple):
    """What grows with the scale, and the fixtures that create it."""

    usual: int
    unit: str
    fixtures: tuple[Fixture, ...]
    # The large size, unless it is ten times the usual one.
    large: int = 0

    def at(self, scale: int) -> int:
        return self.large if self.large and scale > 1 else self.usual * scale


class Operation(NamedTuple):
    """Scripts find the size in $size."""

    name: str
    size: Size
    # The timed script of each interface, and of the peer.
    scripts: dict[str, str]
    # A text that the output must contain.
    shows: str = ""
    # An untimed script before each run.
    before: str = ""
    # Whether an untimed run comes first, because the operation is a repetition.
    repeats: bool = False
    # The interface for which only the command's own time counts.
    without_daemons: str = ""


def _commands(arguments: str, *, docker: str = "") -> dict[str, str]:
    """Return the scripts for both commands. `docker` has the arguments of Docker's, if these differ."""
    dockers = f"docker {docker or arguments}"
    return {COMMAND: f"flota {arguments}", DOCKER: dockers, PEER: dockers}


def _docker_only(arguments: str) -> dict[str, str]:
    return dict.fromkeys((DOCKER, PEER), f"docker {arguments}")


def _programs(own: str, dockers: str) -> dict[str, str]:
    """Return the scripts that print an expression several times: with flota.client, and with Docker's SDK."""
    with_flota = f"""
import asyncio
from flota.client import lookup, services
from flota.client.session import connect
from flota.v1.control_pb2 import ListServicesRequest, ListTasksRequest
async def main():
    async with connect() as session:
        for number in range({_CALLS}):
            print({own})
asyncio.run(main())"""
    with_sdk = f"import docker\nclient = docker.from_env()\nfor number in range({_CALLS}):\n    print({dockers})"
    return {PYTHON: shlex.join(["python", "-c", with_flota]), PEER: shlex.join(["python", "-c", with_sdk])}


def _page(path: str) -> dict[str, str]:
    return {DASHBOARD: f"curl -fsS --compressed -b cookies $dashboard{path}"}


def _form(path: str, *fields: str) -> str:
    """Return the script that submits a form, and loads the page that follows. The shell expands the fields."""
    data = " ".join(f'--data-urlencode "{field}"' for field in ("csrf=$csrf", *fields))
    return f"curl -fsSL --compressed -b cookies {data} $dashboard{path}"


_SERVICES = Size(f.SERVICES, "services", (f.stack,))
_BOX = Size(f.SERVICES, "services", (f.stack, f.box))
_OBJECTS = Size(f.OBJECTS, "of each", (f.objects,))
_NETWORKS = Size(f.NETWORKS, "networks", (f.objects,))
_LINES = Size(f.LINES, "lines", (f.log,))
_BYTES = Size(f.MEGABYTES, "MB", (f.payload,))
_FILES = Size(f.COPIED_FILES, "files", (f.payload,))
_IMAGE = Size(f.MEGABYTES, "MB", (f.image,))
_WRITTEN = Size(f.WRITTEN_FILES[0], "files", (f.writer,), f.WRITTEN_FILES[1])
_LARGE_STACK = Size(f.LARGE_STACK, "services", (f.large_stack,))
_COMPLETION = {
    COMMAND: "_FLOTA_COMPLETE=bash_complete COMP_WORDS='flota service ps app' COMP_CWORD=3 flota | grep app_s1",
    # Docker offers the IDs of the services.
    PEER: "docker __complete service ps app",
}
_DEPLOY = "stack deploy --resolve-image never"
_DEPLOY_LARGE = f"{_DEPLOY} -c large.yml large"
# Docker's client would wait for each service in turn.
_DEPLOYS_LARGE = {COMMAND: f"flota {_DEPLOY_LARGE}", PEER: f"docker {_DEPLOY} --detach -c large.yml large"}
_HAS_LARGE = f"$cli service inspect large_s0 || $cli {_DEPLOY} -c large.yml large"
_CHANGE_ALL = 'sed -i "s/every [0-9]*/every $(date +%N)/g" large.yml'
_JOB = "service create --no-resolve-image --name job --mode replicated-job --replicas $size --max-concurrent 10"


def _remove(kind: str, name: str) -> str:
    return f"if docker {kind} inspect {name}; then docker {kind} rm {name}; fi"


_WITHOUT_BACKUPS = (
    Operation("`--help`", _SERVICES, {COMMAND: "flota --help", PEER: "docker --help"}, "Usage"),
    Operation("completion of a name", _SERVICES, _COMPLETION),
    Operation("`info`", _SERVICES, _commands("info"), "Swarm"),
    Operation("`status`", _SERVICES, {COMMAND: "flota status"} | _page("/")),
    Operation("`node ls`", _SERVICES, _commands("node ls") | _page("/nodes"), "m1"),
    Operation("`node ps`", _SERVICES, _commands("node ps m1") | _page("/nodes/m1"), "app_s1"),
    Operation("`service ls`", _SERVICES, _commands("service ls") | _page("/services"), "app_s1"),
    Operation("`service ps`", _SERVICES, _commands("service ps app_s1"), "app_s1"),
    Operation(
        "`service inspect`", _SERVICES, _commands("service inspect app_s1") | _page("/services/app_s1"), "app_s1"
    ),
    Operation("`stack ls`", _SERVICES, _commands("stack ls") | _page("/stacks"), "app"),
    Operation("`stack services`", _SERVICES, _commands("stack services app") | _page("/stacks/app"), "app_s1"),
    Operation("`stack ps`", _SERVICES, _commands("stack ps app"), "app_s1"),
    Operation("`stack config`", _SERVICES, _commands("stack config -c app.yml"), "SETTING_1"),
    Operation("`ps`", _SERVICES, _docker_only("ps"), "app_s1"),
    Operation("`stats`, once", _SERVICES, _commands("stats --no-stream"), "app_s1"),
    Operation(
        f"{_CALLS} listings of services",
        _SERVICES,
        _programs(
            "[s.spec.annotations.name for s in (await session.control.ListServices(ListServicesRequest())).services]",
            "[one.name for one in client.services.list()]",
        ),
        "app_s1",
    ),
    Operation(
        f"{_CALLS} listings of tasks",
        _SERVICES,
        _programs("len((await session.control.ListTasks(ListTasksRequest())).tasks)", "len(client.api.tasks())"),
    ),
    Operation(
        f"{_CALLS} lookups of a service",
        _SERVICES,
        _programs("(await lookup.service(session, 'app_s1')).id", "client.services.get('app_s1').id"),
    ),
    Operation("`secret ls`", _OBJECTS, _commands("secret ls") | _page("/resources/secrets"), "item1"),
    Operation("`config ls`", _OBJECTS, _commands("config ls") | _page("/resources/configs"), "item1"),
    Operation("`network ls`", _NETWORKS, _commands("network ls") | _page("/resources/networks"), "item1"),
    Operation("`volume ls`", _OBJECTS, _commands("volume ls") | _page("/resources/volumes"), "item1"),
    Operation("`volume inspect`", _OBJECTS, _commands("volume inspect item1"), "item1"),
    Operation("`image ls`", _OBJECTS, _commands("image ls"), "item1"),
    Operation("`image inspect`", _OBJECTS, _commands("image inspect item1:1"), "item1"),
    Operation("`system df`", _OBJECTS, _commands("system df")),
    Operation(
        "`events --since 3h`",
        Size(f.CHANGES, "changes", (f.history,)),
        _commands("events --since 3h --until 0s"),
        "config remove",
    ),
    Operation("`inspect` of a container", _BOX, _docker_only("inspect $box"), "box"),
    Operation("`exec`", _BOX, _commands("exec box echo hello", docker="exec $box echo hello"), "hello"),
    Operation("a whole log", _LINES, _commands("service logs talker") | _page("/lines/download?name=talker"), "/1 "),
    Operation("`logs --tail 100`", _LINES, _commands("service logs --tail 100 talker"), "/cart"),
    Operation("`cp` into a task", _BYTES, _commands("cp data/blob box:/tmp", docker="cp data/blob $box:/tmp")),
    Operation("`cp` out of a task", _BYTES, _commands("cp box:/blob copy", docker="cp $box:/blob copy")),
    Operation("`cp` of a folder into a task", _FILES, _commands("cp tree box:/tmp", docker="cp tree $box:/tmp")),
    Operation("`cp` of a folder out of a task", _FILES, _commands("cp box:/tree data", docker="cp $box:/tree data")),
    Operation("`exec` with output", _BYTES, _commands("exec box cat /blob >copy", docker="exec $box cat /blob >copy")),
    Operation(
        "`exec` with input",
        _BYTES,
        _commands("exec -i box wc -c <data/blob", docker="exec -i $box wc -c <data/blob"),
        "000000",
    ),
    Operation("`image save`", _IMAGE, _commands("image save -o saved.tar large:1")),
    Operation("`image load`", _IMAGE, _commands("image load -i large.tar"), "large", _remove("image", "large:1")),
    Operation("`image rm`", _IMAGE, _commands("image rm large:1"), "large", "docker load -i large.tar"),
    Operation(
        "`image build` after one changed file",
        Size(f.COPIED_FILES, "files", (f.build_context,)),
        _commands("image build -q -t built:1 context"),
        before="date +%N >context/version",
        repeats=True,
    ),
    Operation("`secret create`", _OBJECTS, _commands("secret create new item1/0/0"), before=_remove("secret", "new")),
    Operation("`volume create`", _OBJECTS, _commands("volume create new"), before=_remove("volume", "new")),
    Operation("`volume rm`", _OBJECTS, _commands("volume rm new"), before="docker volume create new"),
    Operation(
        "`network create`", _NETWORKS, _commands("network create -d overlay new"), before=_remove("network", "new")
    ),
    Operation(
        "`service create`",
        _SERVICES,
        _commands(f"service create {f.QUICK} --name new busybox sleep 100000"),
        before=_remove("service", "new"),
    ),
    Operation("`service update`", _BOX, _commands("service update --quiet --env-add NOW=$(date +%N) box")),
    Operation(
        f"{_CALLS} changes of a label",
        _BOX,
        _programs(
            "(await services.change(session, 'box', lambda spec: spec.annotations.labels.update(n=str(number)))).id",
            "client.services.get('box').update(labels={'n': str(number)})",
        ),
    ),
    Operation(
        "`stack deploy`, unchanged",
        Size(f.SERVICES, "services", (f.stopped_stack,)),
        _commands(f"{_DEPLOY} --detach -c stopped.yml own", docker=f"{_DEPLOY} --detach -c stopped.yml dockers"),
        repeats=True,
    ),
    Operation(
        "`stack deploy` after one changed project file",
        Size(f.PROJECT_FILES, "files", (f.project,)),
        {COMMAND: f"flota {_DEPLOY} --ship-files -c project/compose.yml project"},
        before="date +%N >project/site/0/0",
        repeats=True,
    ),
    Operation(
        "waiting for a job, the command alone",
        Size(_JOB_TASKS, "tasks", ()),
        {COMMAND: f"flota {_JOB} busybox true"},
        before=_remove("service", "job"),
        without_daemons=COMMAND,
    ),
    Operation(
        "the form for a user with a quota",
        _OBJECTS,
        {DASHBOARD: _form("/users", "name=u$(date +%N)", "role=operator", "stacks=app", "max_cpus=2")},
        "flota context add",
    ),
    Operation(
        "the forms that add and remove a notifier",
        _SERVICES,
        {
            DASHBOARD: _form("/notifications", "name=chat", "secret_url=json://127.0.0.1/", "on_deployed=on")
            + f"; {_form('/notifications/chat/remove')}"
        },
        "Notifier chat is removed",
    ),
    Operation(
        "the form that follows a repository, up to its plan",
        Size(f.SERVICES, "services", (f.repository,)),
        {DASHBOARD: _form("/follow", "name=followed", "url=$repository", "branch=main")},
        "followed_s1",
    ),
    Operation(
        "the editor's form with variables, up to its plan",
        Size(f.SERVICES, "services", (f.file_with_variables,)),
        {DASHBOARD: _form("/plan", "name=edited", "new=1", "text@variables.yml", "secret_PASSWORD=bench")},
        "edited_s1",
    ),
    Operation(
        "a bare `stack deploy` of a new project with data folders",
        Size(f.BARE_SERVICES, "services", (f.bare_project,)),
        {
            COMMAND: f"cd $(cat name); flota {_DEPLOY}",
            PEER: f"""cd $(cat name); seq -f data/s%g $size | xargs mkdir -p
                docker {_DEPLOY} --detach=false -c compose.yaml ${{PWD##*/}}""",
        },
        before="[ ! -e name ] || $cli stack rm $(cat name); date +bare%N >name; cp -r bare $(cat name)",
    ),
    Operation(
        "a restart of a service with written files",
        _WRITTEN,
        {COMMAND: "flota service update --quiet --force writer", PEER: "docker service update --quiet --force writer"},
    ),
    Operation(
        "a new image for a service with written files",
        _WRITTEN,
        dict.fromkeys((COMMAND, PEER), "$cli service update --quiet --no-resolve-image --image $(cat tag) writer"),
        before=f.NEW_WRITER_IMAGE,
    ),
    Operation(
        "one changed project file beside written files",
        _WRITTEN._replace(fixtures=(f.shipped_writer,)),
        {COMMAND: f"flota {_DEPLOY} -c uploads/compose.yml uploads"},
        before="date +%N >uploads/site/0/0",
    ),
    Operation(
        "a large stack's first deploy",
        _LARGE_STACK,
        _DEPLOYS_LARGE,
        before="if $cli service inspect large_s0; then $cli stack rm large; fi",
    ),
    Operation(
        "a large stack, one changed service",
        _LARGE_STACK,
        _DEPLOYS_LARGE,
        before=f'{_HAS_LARGE}; sed -i "s/first [0-9]*/first $(date +%N)/" large.yml',
    ),
    Operation(
        "a large stack, all services changed", _LARGE_STACK, _DEPLOYS_LARGE, before=f"{_HAS_LARGE}; {_CHANGE_ALL}"
    ),
    Operation(
        "a large stack's rollback",
        _LARGE_STACK,
        {COMMAND: "flota stack rollback large"},
        before=f"{_HAS_LARGE}; {_CHANGE_ALL}; flota {_DEPLOY_LARGE}",
    ),
)
_WITH_BACKUPS = (
    Operation(
        "a backup of unchanged files, beside restic",
        Size(f.VOLUME_FILES, "files", (f.volume,)),
        {COMMAND: "flota volume backup create --to disk files", PEER: "restic backup $files"},
        repeats=True,
        without_daemons=PEER,
    ),
    Operation(
        "the form for a backup plan",
        Size(f.SERVICES, "services", (f.stack, f.backup_target)),
        {DASHBOARD: _form("/resources/volumes/kept/plans", "service=holder", "to=disk", "schedule=@yearly")},
        "has a plan",
        before=f"{_remove('service', 'holder')}; flota service create {f.QUICK} --name holder {f.WITH_VOLUME}",
    ),
    Operation(
        "the form for a backup target",
        _OBJECTS,
        {
            DASHBOARD: _form(
                "/backup-targets",
                *("name=new", "url=$(cat target)", "secret_password=bench", "secret_repeated=bench", "has_copy=on"),
            )
        },
        "the leader can use it",
        before="flota backup target rm new || true; mktemp -d -p $PWD >target",
    ),
)
# Each group has its own swarm. A backup target gets backups of the swarm, whose time would count for other operations.
GROUPS = _WITHOUT_BACKUPS, _WITH_BACKUPS
OPERATIONS = (*_WITHOUT_BACKUPS, *_WITH_BACKUPS)
