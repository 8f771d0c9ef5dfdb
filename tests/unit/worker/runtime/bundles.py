"""Helpers that build containers and their OCI configurations."""

from pathlib import Path
from typing import Any

from flota.overlay import Sandbox
from flota.v1.objects_pb2 import Task
from flota.v1.specs_pb2 import ContainerSpec, TaskSpec
from flota.v1.types_pb2 import ResourceRequirements
from flota.worker.images.config import ImageConfig
from flota.worker.runtime.configuration import bundle
from flota.worker.runtime.configuration.bundle import HostMount
from flota.worker.runtime.container import Container
from flota.worker.runtime.machine import Machine
from flota.worker.runtime.security import capabilities
from flota.worker.runtime.security.users import Account

ROOT = Account(0, 0, (), "/root")
MACHINE = Machine(
    cgroup_parent="/flota",
    unified_cgroups=True,
    swap_accounting=True,
    init="/usr/bin/catatonit",
    capabilities=frozenset(capabilities.KNOWN),
    ceilings={},
    seccomp=True,
)
PASSWD = "root:x:0:0:root:/root:/bin/sh\nweb:x:33:33::/var/www:/bin/false\nbroken line\n"
GROUP = "root:x:0:\nweb:x:33:\nlogs:x:4:web,other\nusers:x:100:\n"


def container(
    image: ImageConfig | None = None, resources: ResourceRequirements | None = None, **spec: Any
) -> Container:
    task = Task(id="t1", spec=TaskSpec(container=ContainerSpec(**spec), resources=resources))
    return Container(task, image or ImageConfig(), (), Sandbox(Path("/run/netns/t1"), "", ()), "host")


def configuration(made: Container, machine: Machine = MACHINE, mounts: list[HostMount] | None = None) -> dict[str, Any]:
    return bundle.configuration(made, ROOT, mounts or [], Path("/rootfs"), machine)
