"""Configures a debug task's container to share its target's network namespace, PID namespace and user."""

import copy
import json
from dataclasses import replace
from pathlib import Path

from flota.overlay import Sandbox
from flota.v1.containers_pb2 import HostOptions
from flota.worker.runtime.container import Container
from flota.worker.runtime.filesystem import rootfs
from flota.worker.runtime.filesystem.rootfs import ContainerPaths


def beside(container: Container, pid: int, target: ContainerPaths) -> Container:
    """Return `container` adjusted to join the target, whose main process is `pid`. Blocks. Raises OSError."""
    task = copy.deepcopy(container.task)
    if not task.spec.container.user:
        # Use numeric IDs, because the debug image lacks the user names of the target's image.
        user = json.loads(target.config.read_text())["process"]["user"]
        task.spec.container.user = f"{user['uid']}:{user['gid']}"
        task.spec.container.groups[:] = map(str, user.get("additionalGids", ()))
    resolv_conf, hosts = (
        rootfs.network_file(target, name).read_text(errors="replace") for name in ("resolv.conf", "hosts")
    )
    sandbox = Sandbox(Path(f"/proc/{pid}/ns/net"), resolv_conf, tuple(hosts.splitlines()))
    return replace(container, task=task, sandbox=sandbox, options=HostOptions(pid_namespace_path=f"/proc/{pid}/ns/pid"))
