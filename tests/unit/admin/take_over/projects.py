"""The project `s` as Docker has it, and its Compose file."""

from dataclasses import replace

from flota.admin.take_over.containers import Container, DockerMount, DockerVolume
from flota.admin.take_over.facts import Facts, Size
from tests.unit.stacks.helpers import stack

ANONYMOUS = "a" * 64
FILE = """
services:
  db: {image: postgres, volumes: ["db:/data"]}
  app: {image: app, depends_on: [db]}
volumes: {db: {}}
"""


def path_of(volume):
    return f"/docker/{volume}/_data"


def mounted(volume, target="/data", writes=True):
    return DockerMount(path_of(volume), target, volume, writes)


def container(service, *mounts, project="s", **fields):
    name = f"{project}-{service}-1"
    return replace(Container(name, name, project, service, is_running=True, restart="always", mounts=mounts), **fields)


DB = container("db", mounted("s_db"))
APP = container("app", restart="on-failure:3")


def facts(text=FILE, containers=(APP, DB), **fields):
    """Every volume and folder that a container mounts has files."""
    mounts = [mount for each in containers for mount in each.mounts]
    volumes = {mount.volume: DockerVolume(mount.volume, mount.source) for mount in mounts if mount.volume}
    sizes = {mount.source: Size(4096, has_files=True) for mount in mounts}
    return replace(Facts(stack(text), containers, volumes, sizes=sizes), **fields)
