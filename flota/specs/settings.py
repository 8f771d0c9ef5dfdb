"""The settings of a service's containers: one table, from which flags and keys of Compose files are derived.

CONTRIBUTING.md says how to add one.

This module imports nothing heavy: `service create --help` loads it.
"""

from __future__ import annotations

from functools import reduce
from typing import Any, NamedTuple


class Setting(NamedTuple):
    """One field of a service's spec, and its other names."""

    # Its path in ServiceSpec; empty if the flag sets more than one field.
    field: str
    # Flag of `service create` and `update`, with its short form; for a list, `update` has --NAME-add and --NAME-rm.
    flag: str
    # What the flag takes: SIZE, DURATION and others are parsed as such, words in lower case are the only ones allowed.
    # Empty for a switch.
    value: str
    help: str
    # Key of a Compose service; empty if flag and key have a syntax of their own (cli/service/, stacks/translation/).
    key: str = ""
    # Its name in the HostConfig of Docker's containers: `docker run` and `docker inspect`.
    host_config: str = ""
    # Docker's services lack it: their clients drop it when they read a spec and write it back.
    ours: bool = False
    # The least and the most of a number.
    allowed: tuple[int, int] | None = None
    # How errors name the field, unless by its name.
    title: str = ""

    @property
    def name(self) -> str:
        """The flag's name as click passes it on."""
        return self.flag.rpartition("--")[2].replace("-", "_")

    def place(self, spec: Any) -> tuple[Any, str]:
        """The message in the service's spec that has the field, and the field's name there."""
        *parents, name = self.field.split(".")
        return reduce(getattr, parents, spec), name

    def set(self, spec: Any, value: Any) -> None:
        """Replace the field's value; None clears it."""
        message, name = self.place(spec)
        message.ClearField(name)
        if value is not None:
            message.MergeFrom(type(message)(**{name: value}))


SWITCHES = (
    Setting("task.container.tty", "-t --tty", "", "Allocate a terminal in the container.", key="tty"),
    Setting("task.container.open_stdin", "-i --stdin", "", "Keep standard input open.", key="stdin_open"),
    Setting("task.container.read_only", "--read-only", "", "Mount the container's root file system read-only.",
        key="read_only", host_config="ReadonlyRootfs"),
    Setting("task.container.no_new_privileges", "--no-new-privileges", "",
        "Processes cannot gain privileges through setuid programs."),
    Setting("task.container.privileged", "--privileged", "",
        "Give the containers all devices and capabilities of their node.", key="privileged", host_config="Privileged",
        ours=True),
    Setting("task.container.init", "--init", "",
        "Run an init process as PID 1 that forwards signals and reaps processes.", key="init", host_config="Init"),
)  # fmt: skip
LISTS = (
    Setting("", "--mount", "MOUNT", "type=bind|volume|tmpfs|image,source=,target=[,readonly]…"),
    Setting("", "--secret", "SECRET", "NAME, or source=NAME,target=FILE,uid=,gid=,mode=."),
    Setting("", "--config", "CONFIG", "NAME, or source=NAME,target=PATH,uid=,gid=,mode=."),
    Setting("task.container.groups", "--group", "GROUP", "Supplementary group of the user.", key="group_add",
        host_config="GroupAdd"),
    Setting("", "--host", "HOST:ADDRESS", "Extra entry of /etc/hosts."),
    Setting("task.container.dns.nameservers", "--dns", "ADDRESS", "Name server.", key="dns", host_config="Dns"),
    Setting("task.container.dns.search", "--dns-search", "DOMAIN", "DNS search domain.", key="dns_search",
        host_config="DnsSearch"),
    Setting("task.container.dns.options", "--dns-option", "OPTION", "DNS resolver option.", key="dns_opt",
        host_config="DnsOptions"),
    Setting("task.container.ulimits", "--ulimit", "NAME=SOFT[:HARD]", "Resource limit.", host_config="Ulimits"),
    Setting("task.container.devices", "--device", "PATH[:PATH][:rwm]", "Device of the node to add to the container.",
        host_config="Devices", ours=True),
    Setting("task.container.sysctls", "--sysctl", "KEY=VALUE", "Kernel parameter of the container.", key="sysctls",
        host_config="Sysctls"),
)  # fmt: skip
VALUES = (
    Setting("task.container.hostname", "--hostname", "TEXT",
        "Hostname in the containers; templates such as {{.Task.Slot}} are filled in.", key="hostname"),
    Setting("task.container.command", "--entrypoint", "COMMAND", "Replace the image's entrypoint.", key="entrypoint"),
    Setting("task.container.dir", "-w --workdir", "PATH", "Working directory.", key="working_dir"),
    Setting("task.container.user", "-u --user", "USER", "User to run as: UID[:GID] or names of the image.", key="user"),
    Setting("task.container.stop_signal", "--stop-signal", "SIGNAL", "Signal that stops the container.",
        key="stop_signal"),
    Setting("task.container.stop_grace_period", "--stop-grace-period", "DURATION",
        "Time between the stop signal and SIGKILL (10s).", key="stop_grace_period"),
    Setting("task.resources.limits.nano_cpus", "--limit-cpu", "CPUS", "The most a container may use."),
    Setting("task.resources.limits.memory_bytes", "--limit-memory", "SIZE", "The most a container may use."),
    Setting("task.resources.pids_limit", "--limit-pids", "INTEGER",
        "Maximum number of processes and threads (0 = no limit)."),
    Setting("task.resources.reservations.nano_cpus", "--reserve-cpu", "CPUS", "Reserved for each task on its node."),
    Setting("task.resources.reservations.memory_bytes", "--reserve-memory", "SIZE",
        "Reserved for each task on its node."),
    Setting("", "--gpus", "all|COUNT", "GPUs reserved for each task on its node (0 = none)."),
    Setting("task.resources.memory_swap_bytes", "--memory-swap", "SIZE", "Memory and swap together; -1 = no limit.",
        key="memswap_limit"),
    Setting("task.resources.memory_swappiness", "--memory-swappiness", "INTEGER",
        "0 to 100; -1 = the kernel's default.", key="mem_swappiness", allowed=(0, 100)),
    Setting("task.container.shm_size_bytes", "--shm-size", "SIZE",
        "Size of /dev/shm, the processes' shared memory (64m).", key="shm_size", ours=True),
    Setting("task.container.oom_score_adj", "--oom-score-adj", "INTEGER", "-1000 to 1000.", key="oom_score_adj",
        host_config="OomScoreAdj", allowed=(-1000, 1000), title="OOM score adjustment"),
    Setting("task.container.seccomp_unconfined", "--seccomp", "default|unconfined", "Seccomp profile (default)."),
    Setting("task.container.seccomp_profile", "--seccomp-profile", "FILE",
        "Your own seccomp profile, in Docker's format.", ours=True),
    Setting("task.container.userns", "--userns", "host",
        "Use the node's user namespace, where the daemon has --userns-remap.", key="userns_mode",
        host_config="UsernsMode", ours=True, title="user namespace"),
    Setting("task.container.pid", "--pid", "host", "Use the node's PID namespace, as monitoring agents need.",
        key="pid", host_config="PidMode", ours=True, title="PID namespace"),
    Setting("task.container.ipc", "--ipc", "host", "Share memory with the node's processes.", key="ipc",
        host_config="IpcMode", ours=True, title="IPC namespace"),
    Setting("task.container.uts", "--uts", "host", "Have the node's hostname.", key="uts", host_config="UTSMode",
        ours=True, title="UTS namespace"),
    Setting("task.container.apparmor", "--apparmor", "NAME",
        "AppArmor profile that is loaded on the nodes, or unconfined (flota-default).", ours=True),
    Setting("task.container.on_config_change", "--on-config-change", "restart|signal|nothing",
        "When a config changes, replace the tasks, or change the file with or without SIGHUP (restart).",
        ours=True),
)  # fmt: skip
# `service create` has no flag for it, but arguments.
ARGS = Setting("task.container.args", "--args", "COMMAND", "Replace the command's arguments.", key="command")
SETTINGS = (*SWITCHES, *LISTS, *VALUES, ARGS)
