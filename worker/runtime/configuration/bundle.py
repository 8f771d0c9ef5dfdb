"""Generates config.json, the OCI runtime specification's description of a container. Pure.

Kernel defaults follow Docker's: masked and read-only paths of /proc, /sys read-only, a 64 MiB /dev/shm.
"""

import os
import platform
from collections.abc import Iterable, Sequence
from dataclasses import dataclass, replace
from pathlib import Path
from typing import Any

from flota.specs.containers.container_settings import command_line
from flota.specs.containers.masked_paths import MASKED, READ_ONLY
from flota.specs.limits import ALL_OF_NODE
from flota.v1.specs_pb2 import ContainerSpec
from flota.v1.types_pb2 import GenericResource
from flota.worker.runtime.cgroups import stack_shares
from flota.worker.runtime.configuration import devices, limits, oom_order
from flota.worker.runtime.container import BadContainer, Container
from flota.worker.runtime.filesystem.rootfs_paths import is_within
from flota.worker.runtime.machine import Machine
from flota.worker.runtime.security import apparmor, seccomp, seccomp_profiles
from flota.worker.runtime.security.capabilities import effective
from flota.worker.runtime.security.users import Account

INIT = "/dev/init"
_INIT_OUTSIDE_DEV = "/.flota-init"
# Annotations for an exec as another user: the spec's groups, joined by ":", and HOME if the image or the spec sets it.
GROUPS, HOME = "flota.groups", "flota.home"
TERMINAL_GROUP = 5
_SHM_BYTES = 64 << 20
_ALL_DEVICES = {"allow": True, "access": "rwm"}
_PATH = "PATH=/usr/local/sbin:/usr/local/bin:/usr/sbin:/usr/bin:/sbin:/bin"


@dataclass(frozen=True)
class HostMount:
    """A mount of the container, as in config.json."""

    target: str
    kind: str
    source: str
    options: tuple[str, ...]
    # The target after the image's symlinks have been followed (mount_points.py).
    resolved_target: str = ""

    @property
    def destination(self) -> str:
        """The path at which the runtime mounts it."""
        return self.resolved_target or self.target


_KERNEL_MOUNTS = (
    HostMount("/proc", "proc", "proc", ("nosuid", "noexec", "nodev")),
    HostMount("/dev", "tmpfs", "tmpfs", ("nosuid", "strictatime", "mode=755", "size=65536k")),
    HostMount(
        "/dev/pts",
        "devpts",
        "devpts",
        ("nosuid", "noexec", "newinstance", "ptmxmode=0666", "mode=0620", f"gid={TERMINAL_GROUP}"),
    ),
    HostMount("/dev/mqueue", "mqueue", "mqueue", ("nosuid", "noexec", "nodev")),
    HostMount("/sys", "sysfs", "sysfs", ("nosuid", "noexec", "nodev", "ro")),
    HostMount("/sys/fs/cgroup", "cgroup", "cgroup", ("nosuid", "noexec", "nodev", "relatime", "ro")),
)


def _kernel_mounts(spec: ContainerSpec) -> list[HostMount]:
    """The mounts of kernel file systems; a privileged container may write to /sys and its control groups."""
    size = f"size={spec.shm_size_bytes or _SHM_BYTES}"
    shared = HostMount("/dev/shm", "tmpfs", "shm", ("nosuid", "noexec", "nodev", "mode=1777", size))
    if spec.ipc == "host":
        shared = HostMount("/dev/shm", "bind", "/dev/shm", ("bind", "nosuid", "noexec", "nodev"))
    mounts = [*_KERNEL_MOUNTS, shared]
    if not spec.privileged:
        return mounts
    writable = (tuple(option for option in one.options if option != "ro") for one in mounts)
    return [replace(one, options=options) for one, options in zip(mounts, writable, strict=True)]


def _thermal(machine: Machine) -> list[str]:
    """Return the CPU temperature files to mask, because they are a side channel (GHSA-6fw5-f8r9-fgfm)."""
    processors = sorted(limits.numbers(machine.ability.cpus))
    return [f"/sys/devices/system/cpu/cpu{number}/thermal_throttle" for number in processors]


def arguments(container: Container) -> list[str]:
    """The container's command line: the spec's command and args, else the image's. Raises BadContainer."""
    result = command_line(container.task.spec.container, container.image.entrypoint, container.image.cmd)
    if not result:
        raise BadContainer("no command: neither the service nor the image says what to run")
    return result


def environment(container: Container) -> list[str]:
    """Return the environment as KEY=VALUE. The spec overrides the image, which overrides the defaults.

    A bare name in the spec unsets that variable. DOCKER_RESOURCE_KIND lists the task's generic resources.
    """
    spec = container.task.spec.container
    wanted = [_PATH, f"HOSTNAME={container.hostname}", *(["TERM=xterm"] if spec.tty else []), *container.image.env]
    values = {name: value for name, _, value in (entry.partition("=") for entry in wanted)}
    for entry in spec.env:
        name, has_value, value = entry.partition("=")
        if has_value:
            values[name] = value
        else:
            values.pop(name, None)
    values |= _generic_resources(container.task.assigned_generic)
    return [f"{name}={value}" for name, value in values.items()]


def search_path(container: Container) -> tuple[str, ...]:
    """The directories in the container's PATH."""
    return tuple(_variable(container, "PATH").split(":"))


def _variable(container: Container, name: str) -> str:
    return dict(entry.split("=", 1) for entry in environment(container)).get(name, "")


def _generic_resources(assigned: Iterable[GenericResource]) -> dict[str, str]:
    """The variables in Docker's format: DOCKER_RESOURCE_GPU=UUID1,UUID2 or =2."""
    given: dict[str, list[str]] = {}
    for one in assigned:
        if one.count == ALL_OF_NODE:
            continue
        given.setdefault(f"DOCKER_RESOURCE_{one.kind.upper()}", []).append(one.name or str(one.count))
    return {name: ",".join(values) for name, values in given.items()}


def directory(container: Container) -> str:
    """The working directory, absolute."""
    wanted = container.task.spec.container.dir or container.image.working_dir or "/"
    return wanted if wanted.startswith("/") else f"/{wanted}"


def process(container: Container, account: Account, command: list[str], machine: Machine) -> dict[str, Any]:
    """Return the `process` section of config.json, which later execs also use. Raises BadContainer."""
    spec = container.task.spec.container
    env = [entry for entry in environment(container) if entry != "HOME="]
    if not any(entry.startswith("HOME=") for entry in env):
        env.append(f"HOME={account.home}")
    try:
        capabilities = (
            sorted(machine.capabilities)
            if spec.privileged
            else effective(spec.capability_add, spec.capability_drop, machine.capabilities)
        )
        rlimits = limits.rlimits(spec.ulimits, machine.ceilings)
        usual = machine.apparmor_profile and bool(spec.apparmor or not spec.privileged)
        profile = apparmor.chosen(spec.apparmor, enabled=machine.apparmor, default=usual)
    except ValueError as error:
        raise BadContainer(str(error)) from None
    # As in Docker, a non-root user starts without capabilities. Only the bounding set has them.
    held = capabilities if account.uid == 0 else []
    # Add the primary group to the supplementary groups. Otherwise a process could drop it, and open files that deny
    # access to that group (GHSA-rc4r-wh2q-q6c4).
    groups = list(dict.fromkeys([account.gid, *account.groups]))
    result: dict[str, Any] = {
        "terminal": spec.tty,
        "user": {"uid": account.uid, "gid": account.gid, "additionalGids": groups},
        "args": command,
        "env": env,
        "cwd": directory(container),
        "capabilities": {"bounding": capabilities, "effective": held, "permitted": held},
        "rlimits": rlimits,
        "noNewPrivileges": spec.no_new_privileges,
    }
    if profile:
        result["apparmorProfile"] = profile
    # Set the score even if it is 0, so that containers do not inherit the daemon's protection from the OOM killer.
    ranked = max(oom_order.first_score(container.task.spec), machine.lowest_oom_score)
    result["oomScoreAdj"] = spec.oom_score_adj if spec.oom_score_adj < 0 else ranked
    return result


def _seccomp(profile: str, capabilities: list[str]) -> dict[str, Any]:
    if not profile:
        return seccomp.profile(capabilities, platform.machine())
    try:
        return seccomp_profiles.chosen(profile, capabilities, platform.machine(), platform.release())
    except seccomp_profiles.BadProfile as error:
        raise BadContainer(f"invalid seccomp profile: {error}") from None


def target_annotation(target: str) -> str:
    """The annotation that says where a mount target leads, if it contains a symlink."""
    return f"flota.target.{target}"


def configuration(
    container: Container,
    account: Account,
    mounts: list[HostMount],
    rootfs: Path,
    machine: Machine,
    found: Sequence[devices.Found] = (),
    users: Path | None = None,
) -> dict[str, Any]:
    """Return the complete config.json for these devices (`found`) and user namespace (`users`). Raises BadContainer."""
    spec = container.task.spec.container
    command, everything = _command_and_mounts(container, mounts, machine)
    linux = _isolation(container, machine, found, users)
    if found and users is None:
        linux["devices"] = [one.node for one in found]
    elif found:
        # Device files cannot be created in a user namespace, so the node's own are bind-mounted.
        everything += [HostMount(one.node["path"], "bind", one.source, ("bind", "rprivate", "nosuid")) for one in found]
    wanted = process(container, account, command, machine)
    # As in Docker: a privileged container has a profile only if the spec names one.
    if machine.seccomp and not spec.seccomp_unconfined and (spec.seccomp_profile or not spec.privileged):
        linux["seccomp"] = _seccomp(spec.seccomp_profile, wanted["capabilities"]["bounding"])
    if propagation := _root_propagation(mounts):
        linux["rootfsPropagation"] = propagation
    return {
        "ociVersion": "1.0.2",
        "process": wanted,
        "root": {"path": str(rootfs), "readonly": spec.read_only},
        **({"hostname": container.hostname} if spec.uts != "host" else {}),
        "mounts": [
            {"destination": mount.destination, "type": mount.kind, "source": mount.source, "options": [*mount.options]}
            for mount in everything
        ],
        "annotations": _annotations(container, mounts),
        "linux": linux,
    }


def _command_and_mounts(
    container: Container, mounts: list[HostMount], machine: Machine
) -> tuple[list[str], list[HostMount]]:
    """Return the command, and `mounts` after the kernel's own. An init process adds to both. Raises BadContainer."""
    spec = container.task.spec.container
    command = arguments(container)
    replaced = {mount.destination for mount in mounts}
    standard = [mount for mount in _kernel_mounts(spec) if not is_within(mount.target, replaced)]
    if spec.init:
        if not machine.init:
            raise BadContainer("init is asked for, and this node has no catatonit")
        init = _INIT_OUTSIDE_DEV if "/dev" in replaced else INIT
        command = [init, "--", *command]
        standard.append(HostMount(init, "bind", machine.init, ("bind", "ro", "nosuid", "nodev")))
    return command, [*standard, *mounts]


def _isolation(
    container: Container, machine: Machine, found: Sequence[devices.Found], users: Path | None
) -> dict[str, Any]:
    """Return the section `linux` with the control group, namespaces and hidden paths. Raises BadContainer."""
    spec = container.task.spec.container
    try:
        resources = limits.resources(container.task.spec.resources, machine.ability)
    except ValueError as error:
        raise BadContainer(str(error)) from None
    # A privileged container may also use devices that are plugged in later.
    resources["devices"] += (
        [_ALL_DEVICES] if spec.privileged else [*devices.DEFAULT_RULES, *(device.rule for device in found)]
    )
    linux: dict[str, Any] = {
        "cgroupsPath": os.path.join(machine.cgroup_parent, stack_shares.group_name(container.task), container.id),
        "resources": resources,
        "namespaces": _namespaces(container, machine, users),
        "maskedPaths": [] if spec.privileged else [*MASKED, *_thermal(machine)],
        "readonlyPaths": [] if spec.privileged else [*READ_ONLY],
    }
    # The sysctls that networking needs are set in the sandbox's namespace instead.
    if spec.sysctls:
        linux["sysctl"] = dict(spec.sysctls)
    return linux


def _namespaces(container: Container, machine: Machine, users: Path | None) -> list[dict[str, str]]:
    """Return the namespaces that the container does not share with the node. One with a path exists already."""
    spec = container.task.spec.container
    modes = {"pid": spec.pid, "ipc": spec.ipc, "uts": spec.uts}
    namespaces = [{"type": kind} for kind, mode in modes.items() if mode != "host"]
    namespaces.append({"type": "mount"})
    if container.sandbox.netns:
        namespaces.append({"type": "network", "path": str(container.sandbox.netns)})
    if machine.unified_cgroups or container.task.spec.container.private_cgroup:
        namespaces.append({"type": "cgroup"})
    if users is not None:
        namespaces.append({"type": "user", "path": str(users)})
    return namespaces


def _root_propagation(mounts: list[HostMount]) -> str:
    """Return the propagation that the root needs for that of the mounts to work; empty for the default."""
    options = {option for mount in mounts for option in mount.options}
    if options & {"rshared", "shared"}:
        return "rshared"
    return "rslave" if options & {"rslave", "slave"} else ""


def _annotations(container: Container, mounts: list[HostMount]) -> dict[str, str]:
    annotations = {GROUPS: ":".join(container.task.spec.container.groups), HOME: _variable(container, "HOME")}
    for mount in mounts:
        if mount.destination != mount.target:
            annotations[target_annotation(mount.target)] = mount.destination
    return annotations
