"""What a scene contains before an operation is timed. The numbers are those of the usual size."""

import json
import os
import re
import subprocess
from collections.abc import Callable
from pathlib import Path

from bench.operations.scene import Scene
from bench.workload import until

SERVICES, OBJECTS, NETWORKS, CHANGES = 10, 10, 3, 200
MEGABYTES, LINES, COPIED_FILES, PROJECT_FILES, VOLUME_FILES = 5, 10_000, 200, 1_000, 10_000
BARE_SERVICES, LARGE_STACK = 3, 210
# The usual size, and the large one.
WRITTEN_FILES = 100, 100_000
WITH_VOLUME = "--mount source=kept,target=/data busybox sleep 100000"
# Builds a new version of the image with a VOLUME, and writes its name to the file `tag`.
NEW_WRITER_IMAGE = "date +writer:%N | tee tag >writer/version; $cli image build -q -t $(cat tag) writer"
# Without these, most of a change's time would be spent in waiting.
QUICK = "--quiet --no-resolve-image --update-monitor 1ms --stop-grace-period 0s"
_LIMIT = 900
_SETTINGS: dict[str, object] = {"environment": {f"SETTING_{number}": f"value {number}" for number in range(10)}}
_FILE_BYTES, _IN_DIRECTORY = 2048, 100


def _wait_for(what: str, check: Callable[[], bool]) -> None:
    if until(check, _LIMIT) is None:
        raise TimeoutError(f"{what} did not appear")


def _write_files(directory: Path, count: int) -> None:
    for number in range(count):
        folder = directory / str(number // _IN_DIRECTORY)
        if not number % _IN_DIRECTORY:
            folder.mkdir(parents=True)
        (folder / str(number)).write_text(os.urandom(_FILE_BYTES // 2).hex())


def _write_stack(file: Path, services: dict[str, dict[str, object]], **sections: object) -> None:
    common = {
        "image": "busybox",
        "command": ["sleep", "100000"],
        "stop_grace_period": "0s",
        "deploy": {"update_config": {"monitor": "1ms"}},
    }
    # JSON is valid YAML.
    whole = {name: common | own for name, own in services.items()}
    file.write_text(json.dumps({"version": "3.8", "services": whole, **sections}))


def stack(scene: Scene) -> None:
    """The stack `app`, whose services have one task each."""
    count = SERVICES * scene.scale
    _write_stack(scene.folder / "app.yml", {f"s{number}": _SETTINGS for number in range(count)})
    scene.run("$cli stack deploy --detach --resolve-image never -c app.yml app")
    _wait_for("the stack's containers", lambda: len(scene.api.containers(filters={"name": "app_"})) >= count)


def stopped_stack(scene: Scene) -> None:
    """The file stopped.yml, whose services have no tasks, so that each client can have its own stack of it."""
    service = _SETTINGS | {"deploy": {"replicas": 0}}
    _write_stack(scene.folder / "stopped.yml", {f"s{number}": service for number in range(SERVICES * scene.scale)})


def objects(scene: Scene) -> None:
    """Secrets, configs, volumes, images and networks, each named item0, item1 and so on."""
    for number in range(OBJECTS * scene.scale):
        name = f"item{number}"
        scene.api.create_secret(name, os.urandom(32))
        scene.api.create_config(name, os.urandom(1000).hex().encode())
        scene.api.create_volume(name)
        _write_files(scene.folder / name, 1)
        scene.run(f"tar -cf item.tar {name}")
        scene.api.import_image_from_file(str(scene.folder / "item.tar"), repository=name, tag="1")
    for number in range(NETWORKS * scene.scale):
        scene.api.create_network(f"item{number}", driver="overlay")


def history(scene: Scene) -> None:
    """Past changes: configs that were created and removed."""
    for number in range(CHANGES * scene.scale // 2):
        scene.api.remove_config(scene.api.create_config(f"past{number}", b"text")["ID"])


def box(scene: Scene) -> None:
    """The service `box`. $box names its container for Docker's client."""
    scene.run(f"$cli service create {QUICK} --name box busybox sleep 100000")
    scene.variables["box"] = scene.api.containers(filters={"name": "box"})[0]["Id"]


def log(scene: Scene) -> None:
    """The service `talker`, which has written its log."""
    count = LINES * scene.scale
    script = f"seq {count} | sed 's|.*|10.0.0.7 GET /cart/items/& 200 5120 took=12ms|'; exec sleep 100000"
    scene.run(f'$cli service create {QUICK} --name talker busybox sh -c "{script}"')
    container = scene.api.containers(filters={"name": "talker"})[0]["Id"]
    _wait_for("the log's last line", lambda: f"/{count} ".encode() in scene.api.logs(container, tail=1))


def payload(scene: Scene) -> None:
    """The large file data/blob, the folder `tree` of small files, and a copy of both in the container of `box`."""
    scene.need(box)
    (scene.folder / "data").mkdir()
    (scene.folder / "data/blob").write_bytes(os.urandom(MEGABYTES * scene.scale * 10**6))
    _write_files(scene.folder / "tree", COPIED_FILES * scene.scale)
    scene.run("docker cp data/blob $box:/blob; docker cp tree $box:/tree; tar -cf data.tar data")


def image(scene: Scene) -> None:
    """The archive large.tar of an image with the large file."""
    scene.need(payload)
    scene.run("docker import data.tar large:1; docker save -o large.tar large:1")


def build_context(scene: Scene) -> None:
    """The folder `context`, whose Dockerfile copies many files and then one more."""
    _write_files(scene.folder / "context/files", COPIED_FILES * scene.scale)
    (scene.folder / "context/Dockerfile").write_text("FROM busybox\nCOPY files /files\nCOPY version /\n")


def project(scene: Scene) -> None:
    """The folder `project`, whose stack mounts many files."""
    _write_files(scene.folder / "project/site", PROJECT_FILES * scene.scale)
    _write_stack(scene.folder / "project/compose.yml", {"web": {"volumes": ["./site:/site:ro"]}})


def volume(scene: Scene) -> None:
    """The volume `files`, whose directory is $files, and a target for its backups."""
    scene.need(backup_target)
    directory = scene.variables["files"] = scene.api.create_volume("files")["Mountpoint"]
    _write_files(Path(directory), VOLUME_FILES * scene.scale)


def backup_target(scene: Scene) -> None:
    """An empty repository, which flota knows as the target `disk`."""
    scene.variables |= {"RESTIC_REPOSITORY": str(scene.folder / "backups"), "RESTIC_PASSWORD": "bench"}
    target = """printf bench | flota secret create password -
        flota backup target create --password-secret password --swarm-backup none disk $RESTIC_REPOSITORY"""
    scene.run(f"mkdir backups; {target if scene.is_flota else 'restic init'}")


def bare_project(scene: Scene) -> None:
    """The folder `bare`, whose services each mount a data folder that does not exist yet."""
    (scene.folder / "bare").mkdir()
    names = (f"s{number + 1}" for number in range(BARE_SERVICES * scene.scale))
    _write_stack(scene.folder / "bare/compose.yaml", {name: {"volumes": [f"./data/{name}:/data"]} for name in names})


def large_stack(scene: Scene) -> None:
    """The file large.yml, whose services have no tasks. All have the text "every 0", and one has "first 0"."""
    service: dict[str, object] = {"environment": {"ALL": "every 0"}, "deploy": {"replicas": 0}}
    services = {f"s{number}": service for number in range(LARGE_STACK * scene.scale)}
    services["s0"] = service | {"environment": {"ALL": "every 0", "OWN": "first 0"}}
    # Docker's default subnet has too few addresses.
    network = {"ipam": {"config": [{"subnet": "10.64.0.0/18"}]}}
    _write_stack(scene.folder / "large.yml", services, networks={"default": network})


def _write_in_task(scene: Scene, service: str, folder: str) -> None:
    folders = WRITTEN_FILES[scene.scale > 1] // _IN_DIRECTORY
    files = f"for file in $(seq {_IN_DIRECTORY}); do echo text >written$one/$file; done"
    container = scene.api.containers(filters={"name": service})[0]["Id"]
    script = f"cd {folder}; for one in $(seq {folders}); do mkdir written$one; {files}; done"
    # Otherwise the first operation that syncs the disk would pay for writing the files.
    scene.run(f"docker exec {container} sh -ec '{script}'; sync -f .")


def writer(scene: Scene) -> None:
    """The service `writer`, which has written to its image's VOLUME. Docker needs a named volume to keep the files."""
    (scene.folder / "writer").mkdir()
    (scene.folder / "writer/Dockerfile").write_text("FROM busybox\nCOPY version /data/\nVOLUME /data\n")
    mount = "" if scene.is_flota else "--mount source=written,target=/data"
    scene.run(f"{NEW_WRITER_IMAGE}; $cli service create {QUICK} --name writer {mount} $(cat tag) sleep 100000")
    _write_in_task(scene, "writer", "/data")


def shipped_writer(scene: Scene) -> None:
    """The stack `uploads` from the folder of that name, whose task has written beside its shipped files."""
    _write_files(scene.folder / "uploads/site", 10)
    _write_stack(scene.folder / "uploads/compose.yml", {"web": {"volumes": ["./site:/site"]}})
    scene.run("flota stack deploy --resolve-image never --ship-files -c uploads/compose.yml uploads")
    _write_in_task(scene, "uploads_web", "/site")


def file_with_variables(scene: Scene) -> None:
    """The file variables.yml, whose services use the variable PASSWORD."""
    service: dict[str, object] = {"environment": {"PASSWORD": "${PASSWORD}"}}
    _write_stack(scene.folder / "variables.yml", {f"s{number}": service for number in range(SERVICES * scene.scale)})


def repository(scene: Scene) -> None:
    """A git repository with a Compose file, which the node serves at $repository."""
    (folder := scene.folder / "server/app").mkdir(parents=True)
    _write_stack(folder / "compose.yaml", {f"s{number}": _SETTINGS for number in range(SERVICES * scene.scale)})
    commit = "git -c user.name=bench -c user.email=bench@example.com commit -q -m first"
    scene.run(f"cd {folder}; git init -q -b main; git add -A; {commit}")
    node = scene.lab.node("m1")
    node.exec(["git", "daemon", "--detach", f"--listen={node.address}", "--export-all", f"--base-path={folder.parent}"])
    scene.variables["repository"] = f"git://{node.address}/app"


def dashboard(scene: Scene) -> None:
    """A dashboard at $dashboard, its cookie in the file `cookies`, and the token of its forms in $csrf."""
    server = subprocess.Popen(
        ["flota", "dashboard", "--no-browser"], stdin=subprocess.DEVNULL, stdout=subprocess.PIPE, text=True,
        env=scene.variables,
    )  # fmt: skip
    scene.cleanup.enter_context(server)
    scene.cleanup.callback(server.terminate)
    assert server.stdout is not None
    link = re.search(r"(http://[^/]+)\S+", server.stdout.readline())
    if link is None:
        raise RuntimeError("flota dashboard printed no link")
    scene.servers.append(server.pid)
    scene.variables["dashboard"] = link[1]
    page = scene.run(f"curl -fsSL -c cookies {link[0]}; curl -fsS -b cookies {link[1]}/users")
    scene.variables["csrf"] = page.partition('name="csrf" value="')[2].partition('"')[0]
