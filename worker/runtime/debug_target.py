"""Puts a debug task's container beside its target: in the same network and process namespaces, as the same user."""

import copy
import json
from dataclasses import replace
from pathlib import Path

from flota.overlay import Sandbox
from flota.v1.containers_pb2 import HostOptions
from flota.worker.runtime import rootfs
from flota.worker.runtime.container import Container
from flota.worker.runtime.rootfs import ContainerPaths


def beside(container: Container, pid: int, target: ContainerPaths) -> Container:
    """`container` as it is to be created; `pid` is the target's first process. Blocks. Raises OSError."""
    # By number, because the debug image does not know the names of the target's image.
    user = json.loads(target.config.read_text())["process"]["user"]
    task = copy.deepcopy(container.task)
    task.spec.container.user = f"{user['uid']}:{user['gid']}"
    task.spec.container.groups[:] = map(str, user.get("additionalGids", ()))
    resolv_conf, hosts = (
        rootfs.network_file(target, name).read_text(errors="replace") for name in ("resolv.conf", "hosts")
    )
    sandbox = Sandbox(Path(f"/proc/{pid}/ns/net"), resolv_conf, tuple(hosts.splitlines()))
    return replace(container, task=task, sandbox=sandbox, options=HostOptions(pid_namespace_path=f"/proc/{pid}/ns/pid"))
