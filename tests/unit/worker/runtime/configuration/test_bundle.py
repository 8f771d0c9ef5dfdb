"""config.json from spec and image: command, environment, account, capabilities, limits, system calls."""

import errno
import socket
from collections.abc import Callable
from dataclasses import replace

import pytest

from flota.v1.types_pb2 import ResourceRequirements, Resources, Ulimit
from flota.worker.images.config import ImageConfig
from flota.worker.runtime.configuration import bundle, devices, limits
from flota.worker.runtime.configuration.bundle import HostMount
from flota.worker.runtime.container import BadContainer
from flota.worker.runtime.machine import Machine
from flota.worker.runtime.security import capabilities, seccomp, users
from flota.worker.runtime.security.users import Account
from tests.unit.worker.runtime.bundles import GROUP, MACHINE, PASSWD, ROOT, configuration, container

OLD_MACHINE = Machine(
    cgroup_parent="/flota",
    unified_cgroups=False,
    swap_accounting=False,
    init="",
    capabilities=frozenset(capabilities.KNOWN) - {"CAP_SYS_RESOURCE"},
    ceilings={"nofile": 512},
    seccomp=False,
)


@pytest.mark.parametrize(
    ("spec", "expected"),
    [
        ({}, ["/entry", "point", "cmd"]),
        ({"args": ["a", "b"]}, ["/entry", "point", "a", "b"]),
        ({"command": ["/own"]}, ["/own"]),
        ({"command": ["/own"], "args": ["a"]}, ["/own", "a"]),
    ],
)
def test_the_specs_command_replaces_the_images(spec: dict[str, list[str]], expected: list[str]) -> None:
    image = ImageConfig(entrypoint=("/entry", "point"), cmd=("cmd",))
    assert bundle.arguments(container(image, **spec)) == expected


def test_a_container_without_a_command_is_refused() -> None:
    with pytest.raises(BadContainer, match="no command"):
        bundle.arguments(container())


def test_the_specs_environment_overrides_the_images() -> None:
    image = ImageConfig(env=("A=1", "B=2", "PATH=/image"))
    values = bundle.environment(container(image, env=["B=3", "A", "C="], tty=True))
    assert values == ["PATH=/image", "HOSTNAME=host", "TERM=xterm", "B=3", "C="]


def test_the_working_directory_is_absolute() -> None:
    assert bundle.directory(container()) == "/"
    assert bundle.directory(container(ImageConfig(working_dir="srv"))) == "/srv"
    assert bundle.directory(container(ImageConfig(working_dir="srv"), dir="/own")) == "/own"


@pytest.mark.parametrize(
    ("wanted", "groups", "expected"),
    [
        ("", [], Account(0, 0, (0,), "/root")),
        ("web", [], Account(33, 33, (33, 4), "/var/www")),
        ("33", [], Account(33, 33, (33, 4), "/var/www")),
        ("web:users", ["logs"], Account(33, 100, (100, 4), "/var/www")),
        ("5000", ["17"], Account(5000, 0, (0, 17), "/")),
        ("5000:5001", [], Account(5000, 5001, (5001,), "/")),
    ],
)
def test_users_and_groups_are_resolved_from_the_image(wanted: str, groups: list[str], expected: Account) -> None:
    assert users.resolve(wanted, groups, PASSWD, GROUP) == expected


@pytest.mark.parametrize(
    ("wanted", "groups"), [("nobody", []), ("web:none", []), ("web", ["none"]), (str(1 << 33), [])]
)
def test_unknown_users_and_groups_are_refused(wanted: str, groups: list[str]) -> None:
    with pytest.raises(users.UnknownAccount, match="is not in the image's /etc/"):
        users.resolve(wanted, groups, PASSWD, GROUP)


def test_only_root_starts_with_effective_capabilities() -> None:
    made = container(command=["x"])
    for account, held in ((ROOT, 14), (Account(1, 1, (), "/"), 0)):
        sets = bundle.process(made, account, ["x"], MACHINE)["capabilities"]
        assert (len(sets["bounding"]), len(sets["effective"]), len(sets["permitted"])) == (14, held, held)


def test_capabilities_added_and_dropped() -> None:
    everything = frozenset(capabilities.KNOWN)
    assert "CAP_CHOWN" in capabilities.effective(["chown"], ["chown"], everything), "what is added stays"
    assert capabilities.effective(["net_admin"], ["CAP_CHOWN", "kill"], everything) == sorted(
        capabilities.DEFAULT - {"CAP_CHOWN", "CAP_KILL"} | {"CAP_NET_ADMIN"}
    )
    assert capabilities.effective(["CAP_CHOWN"], ["ALL"], everything) == ["CAP_CHOWN"]
    assert capabilities.effective(["ALL"], ["CHOWN"], everything) == sorted(everything - {"CAP_CHOWN"})
    with pytest.raises(ValueError, match="unknown capability 'FLY'"):
        capabilities.effective(["FLY"], [], everything)


def test_capabilities_are_limited_to_those_of_the_node() -> None:
    few = frozenset({"CAP_CHOWN", "CAP_BPF"})
    assert capabilities.effective([], [], few) == ["CAP_CHOWN"]
    assert capabilities.effective(["ALL"], [], few) == ["CAP_BPF", "CAP_CHOWN"]
    with pytest.raises(ValueError, match="this node itself does not have the capability CAP_SYS_ADMIN"):
        capabilities.effective(["SYS_ADMIN"], ["ALL"], few)


def test_capabilities_of_a_mask() -> None:
    assert capabilities.from_mask(0b100001) == {"CAP_CHOWN", "CAP_KILL"}
    assert capabilities.from_mask(1 << 40) == {"CAP_CHECKPOINT_RESTORE"}


def test_memory_cpu_and_pids_limits() -> None:
    wanted = ResourceRequirements(
        limits=Resources(memory_bytes=64 << 20, nano_cpus=1_500_000_000),
        reservations=Resources(memory_bytes=32 << 20),
        pids_limit=10,
        memory_swappiness=0,
    )
    result = limits.resources(wanted, limits.Ability())
    assert result["cpu"] == {"quota": 150_000, "period": 100_000}
    assert result["pids"] == {"limit": 10}
    assert result["memory"] == {"limit": 64 << 20, "swap": 128 << 20, "reservation": 32 << 20, "swappiness": 0}
    assert "swap" not in limits.resources(wanted, limits.Ability(swap_accounting=False))["memory"]
    wanted.memory_swap_bytes = -1
    assert limits.resources(wanted, limits.Ability())["memory"]["swap"] == -1


def test_cpu_shares_and_cpusets() -> None:
    machine = limits.Ability(cpus="0-3,8", memory_nodes="0")
    wanted = ResourceRequirements(cpu_shares=512, cpuset_cpus="1,2-3", cpuset_mems="0")
    assert limits.resources(wanted, machine)["cpu"] == {"shares": 512, "cpus": "1,2-3", "mems": "0"}
    for said, message in (
        ("3-4", "Requested CPUs are not available - requested 3-4, available: 0-3,8"),
        ("3-1", "3-1 is not possible"),
        ("0-99999999", "0-99999999 is not possible"),
        ("one", "invalid list of processors or memory nodes 'one'"),
    ):
        with pytest.raises(ValueError, match=message):
            limits.resources(ResourceRequirements(cpuset_cpus=said), machine)


def test_swappiness_is_dropped_on_cgroup_v2() -> None:
    """crun refuses swappiness on cgroup v2, and Docker drops it too."""
    wanted = ResourceRequirements(limits=Resources(memory_bytes=64 << 20), memory_swappiness=10)

    def memory(machine: Machine) -> dict[str, int]:
        made = configuration(container(command=["x"], resources=wanted), machine)
        return dict(made["linux"]["resources"]["memory"])

    assert memory(MACHINE) == {"limit": 64 << 20, "swap": 128 << 20}
    assert memory(OLD_MACHINE) == {"limit": 64 << 20, "swappiness": 10}


@pytest.mark.parametrize(
    ("wanted", "message"),
    [
        (ResourceRequirements(limits=Resources(memory_bytes=1)), "invalid memory limit 1: at least 4194304 bytes"),
        (ResourceRequirements(limits=Resources(nano_cpus=1)), "invalid cpu limit 1e-09: at least 0.01"),
        (ResourceRequirements(memory_swap_bytes=5), "invalid memory and swap limit 5: a memory limit is needed"),
        (
            ResourceRequirements(limits=Resources(memory_bytes=8 << 20), memory_swap_bytes=4 << 20),
            "invalid memory and swap limit 4194304: at least the memory limit, 8388608 bytes",
        ),
    ],
)
def test_invalid_resource_limits_are_refused(wanted: ResourceRequirements, message: str) -> None:
    with pytest.raises(BadContainer, match=message):
        configuration(container(command=["x"], resources=wanted))


def test_ulimits_are_validated_against_the_nodes_limits() -> None:
    def rlimits(*ulimits: Ulimit, machine: Machine = MACHINE) -> dict[str, tuple[int, int]]:
        made = bundle.process(container(ulimits=ulimits), ROOT, ["x"], machine)["rlimits"]
        return {one["type"]: (one["soft"], one["hard"]) for one in made}

    assert rlimits() == {"RLIMIT_NOFILE": (1024, 524288)}
    assert rlimits(machine=OLD_MACHINE) == {"RLIMIT_NOFILE": (512, 512)}
    unlimited = (1 << 64) - 1
    given = rlimits(Ulimit(name="NOFILE", soft=5, hard=9), Ulimit(name="memlock", soft=-1, hard=-1))
    assert given == {"RLIMIT_NOFILE": (5, 9), "RLIMIT_MEMLOCK": (unlimited, unlimited)}
    assert rlimits(Ulimit(name="core", soft=7))["RLIMIT_CORE"] == (7, 7)
    for wrong, message in (
        (Ulimit(name="files", soft=1), "unknown ulimit 'files': one of as, core, cpu, "),
        (Ulimit(name="core", soft=2, hard=1), "invalid ulimit core=2:1: the soft limit is above the hard one"),
        (Ulimit(name="nofile", soft=1, hard=513), "invalid ulimit nofile=1:513: this node's own limit is 512"),
    ):
        with pytest.raises(BadContainer, match=message):
            rlimits(wrong, machine=OLD_MACHINE)


def test_a_container_does_not_inherit_the_daemons_oom_score() -> None:
    assert configuration(container(command=["true"]))["process"]["oomScoreAdj"] == 1000
    assert configuration(container(command=["true"], oom_score_adj=1))["process"]["oomScoreAdj"] == 1000
    reserved = ResourceRequirements(reservations={"memory_bytes": 1 << 30})
    writer = container(resources=reserved, command=["true"], mounts=[{"type": "TYPE_VOLUME", "source": "data"}])
    assert configuration(writer)["process"]["oomScoreAdj"] == 0
    # A node that lacks the permission to lower the score uses the lowest score that it may set.
    assert configuration(writer, replace(OLD_MACHINE, lowest_oom_score=200))["process"]["oomScoreAdj"] == 200


@pytest.mark.parametrize(("asked", "size"), [(0, 64 << 20), (1 << 30, 1 << 30)])
def test_shm_has_dockers_default_size_or_the_requested_size(asked: int, size: int) -> None:
    mounts = configuration(container(command=["true"], shm_size_bytes=asked))["mounts"]
    [shared] = [mount for mount in mounts if mount["destination"] == "/dev/shm"]
    assert f"size={size}" in shared["options"]


def test_a_container_can_share_the_hosts_pid_ipc_and_uts_namespaces() -> None:
    def kinds(**spec: str) -> list[str]:
        return [one["type"] for one in configuration(container(command=["true"], **spec))["linux"]["namespaces"]]

    for kind in ("pid", "ipc", "uts"):
        assert kinds(**{kind: "host"}) == [one for one in kinds() if one != kind] != kinds()
    of_node = configuration(container(command=["true"], ipc="host", uts="host"))
    assert "hostname" not in of_node
    assert [one["source"] for one in of_node["mounts"] if one["destination"] == "/dev/shm"] == ["/dev/shm"]


def test_the_whole_configuration() -> None:
    made = container(
        ImageConfig(labels={"a": "image", "b": "image"}),
        command=["/x", "y"],
        labels={"b": "spec"},
        read_only=True,
        sysctls={"net.core.somaxconn": "9"},
        oom_score_adj=-100,
    )
    config = configuration(made)
    assert config["process"]["args"] == ["/x", "y"]
    assert config["process"]["oomScoreAdj"] == -100
    assert config["root"] == {"path": "/rootfs", "readonly": True}
    # Labels must not become annotations: crun acts on annotations, so an image's author could control it.
    assert config["annotations"].keys() == {bundle.GROUPS, bundle.HOME}
    linux = config["linux"]
    assert linux["cgroupsPath"] == "/flota/t1"
    assert linux["sysctl"] == {"net.core.somaxconn": "9"}
    assert {"type": "network", "path": "/run/netns/t1"} in linux["namespaces"]
    assert {"type": "cgroup"} in linux["namespaces"]
    assert "rootfsPropagation" not in linux
    old = configuration(made, OLD_MACHINE)["linux"]
    assert {"type": "cgroup"} not in old["namespaces"]
    assert "seccomp" not in old


def test_the_command_runs_under_init_if_the_node_has_an_init_program() -> None:
    config = configuration(container(command=["/x"], init=True))
    assert config["process"]["args"] == ["/dev/init", "--", "/x"]
    assert [one["source"] for one in config["mounts"] if one["destination"] == "/dev/init"] == ["/usr/bin/catatonit"]
    with pytest.raises(BadContainer, match="this node has no catatonit"):
        configuration(container(command=["/x"], init=True), OLD_MACHINE)


@pytest.mark.parametrize(("option", "expected"), [("rshared", "rshared"), ("slave", "rslave")])
def test_mount_propagation_sets_the_rootfs_propagation(option: str, expected: str) -> None:
    mounts = [HostMount("/m", "bind", "/h", ("rbind", option))]
    assert configuration(container(command=["x"]), mounts=mounts)["linux"]["rootfsPropagation"] == expected


def outcome(call: str, *held: str, argument: int = 0) -> str:
    """Return "allowed" or the errno name for a system call, given the capabilities and the first argument."""
    profile = seccomp.profile(held, "x86_64")
    fits: dict[str, Callable[[dict[str, int]], bool]] = {
        "SCMP_CMP_LT": lambda one: argument < one["value"],
        "SCMP_CMP_GT": lambda one: argument > one["value"],
        "SCMP_CMP_EQ": lambda one: argument == one["value"],
        "SCMP_CMP_MASKED_EQ": lambda one: argument & one["value"] == one["valueTwo"],
    }
    found = {
        "allowed" if rule["action"] == "SCMP_ACT_ALLOW" else errno.errorcode[rule["errnoRet"]]
        for rule in profile["syscalls"]
        if call in rule["names"] and all(fits[one["op"]](one) for one in rule["args"])
    }
    assert len(found) <= 1, "rules that contradict each other"
    return found.pop() if found else errno.errorcode[profile["defaultErrnoRet"]]


@pytest.mark.parametrize(
    ("call", "argument", "capability", "without", "having"),
    [
        ("read", 0, "SYS_ADMIN", "allowed", "allowed"),
        ("keyctl", 0, "SYS_ADMIN", "EPERM", "EPERM"),
        ("io_uring_setup", 0, "SYS_ADMIN", "EPERM", "EPERM"),
        ("a_call_of_a_newer_kernel", 0, "SYS_ADMIN", "ENOSYS", "ENOSYS"),
        ("mount", 0, "SYS_ADMIN", "EPERM", "allowed"),
        ("unshare", 0, "SYS_ADMIN", "EPERM", "allowed"),
        ("clone", 17, "SYS_ADMIN", "allowed", "allowed"),
        ("clone", 0x10000011, "SYS_ADMIN", "EPERM", "allowed"),
        ("clone3", 0, "SYS_ADMIN", "ENOSYS", "allowed"),
        ("bpf", 0, "BPF", "EPERM", "allowed"),
        ("init_module", 0, "SYS_MODULE", "EPERM", "allowed"),
        ("socket", socket.AF_INET6, "SYS_ADMIN", "allowed", "allowed"),
        ("socket", socket.AF_ALG, "SYS_ADMIN", "EPERM", "EPERM"),
        ("socket", socket.AF_AX25, "SYS_ADMIN", "EPERM", "EPERM"),
        ("socket", socket.AF_NETLINK, "SYS_ADMIN", "allowed", "allowed"),
        ("socket", 45, "SYS_ADMIN", "allowed", "allowed"),
        ("socket", 46, "SYS_ADMIN", "EPERM", "EPERM"),
        ("socket", 1 << 32 | socket.AF_ALG, "SYS_ADMIN", "EPERM", "EPERM"),
        ("socket", 39, "SYS_ADMIN", "allowed", "allowed"),
        ("socket", socket.AF_VSOCK, "SYS_ADMIN", "EPERM", "EPERM"),
        ("socketpair", socket.AF_UNIX, "SYS_ADMIN", "allowed", "allowed"),
        ("socketpair", socket.AF_TIPC, "SYS_ADMIN", "allowed", "allowed"),
        ("socketpair", socket.AF_AX25, "SYS_ADMIN", "EPERM", "EPERM"),
        ("socketpair", socket.AF_ALG, "SYS_ADMIN", "EPERM", "EPERM"),
        ("personality", 0x0040000, "SYS_ADMIN", "ENOSYS", "ENOSYS"),
    ],
)
def test_allowed_system_calls_depend_on_the_capabilities(
    call: str, argument: int, capability: str, without: str, having: str
) -> None:
    assert outcome(call, argument=argument) == without
    assert outcome(call, f"CAP_{capability}", argument=argument) == having


def test_a_privileged_container_gets_all_capabilities_and_devices() -> None:
    made = configuration(container(args=["a"], privileged=True, capability_drop=["ALL"], user="5"))
    linux = made["linux"]
    assert made["process"]["capabilities"]["bounding"] == sorted(capabilities.KNOWN)
    assert (linux["maskedPaths"], linux["readonlyPaths"], "seccomp" in linux) == ([], [], False)
    assert linux["resources"]["devices"][-1] == {"allow": True, "access": "rwm"}
    assert not [each["destination"] for each in made["mounts"] if "ro" in each["options"]]
    usual = configuration(container(args=["a"]))
    assert [each["destination"] for each in usual["mounts"] if "ro" in each["options"]] == ["/sys", "/sys/fs/cgroup"]
    own = configuration(container(args=["a"], privileged=True, seccomp_profile='{"defaultAction": "SCMP_ACT_ALLOW"}'))
    assert own["linux"]["seccomp"]["defaultAction"] == "SCMP_ACT_ALLOW"


def test_all_devices_excludes_the_per_container_devices() -> None:
    found = {one.node["path"] for one in devices.everything()}
    assert "/dev/null" in found
    assert not {path for path in found if path.startswith(("/dev/pts", "/dev/shm", "/dev/console", "/dev/ptmx"))}
