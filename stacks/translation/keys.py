"""Decides the keys that Docker Swarm lacks or ignores: each is applied, is silent, or is refused.

Releases before 0.12.0 ignored them all, so a deploy applies or refuses one only where it is new (stacks/late_keys.py).
For the same reason, an invalid value is an unsupported one, and does not make the file unreadable.
docs/reference/compose.md has the decisions for users.
"""

import re
from collections.abc import Callable, Iterator, Mapping, Sequence
from typing import Any, NamedTuple

from flota.specs.containers.container_settings import nano_cpus_of
from flota.specs.containers.host_lines import DOMAIN
from flota.specs.errors import BadValue, SpecError
from flota.specs.findings import Finding
from flota.specs.networks.network_options import HOST, NONE
from flota.specs.networks.shared_mode import is_shared
from flota.specs.rules.container import check_throttle
from flota.specs.rules.task import check_cpu_choice
from flota.specs.syntax.devices import GPU, parse_device_rule
from flota.specs.syntax.security_options import security_options
from flota.specs.syntax.units import parse_size
from flota.specs.volumes.host_paths import bound_device
from flota.stacks import late_keys
from flota.stacks.compose.canonical.entries import is_described_device
from flota.stacks.compose.canonical.mounts import ResolvedDevice, TargetWithUnknownOption
from flota.stacks.compose.tree import Gap, Map, Place, text_of
from flota.stacks.errors import one_line
from flota.stacks.late_keys import THROTTLES
from flota.stacks.model import Stack
from flota.stacks.translation.gpus import is_gpu, overridden_gpus
from flota.stacks.translation.locations import place_of
from flota.stacks.translation.names import scoped
from flota.stacks.translation.protections import is_seccomp
from flota.v1.specs_pb2 import ServiceSpec
from flota.v1.types_pb2 import ResourceRequirements, Throttle

# The code of the finding for a `build` that the deploy does not use.
UNBUILT = "unbuilt"
_KERNEL = "tasks have no such setting"
_ADDRESSES = "the swarm allocates addresses"

# Key of a service → why a deploy refuses it.
REFUSED: Mapping[str, str] = {
    "cgroup_parent": "a task's cgroup is below that of its stack",
    "cpu_rt_period": _KERNEL,
    "cpu_rt_runtime": _KERNEL,
    "external_links": "use networks: and aliases:",
    "mac_address": "it follows from the task's IP address",
    "models": "no models are run here",
    "oom_kill_disable": _KERNEL,
    "provider": "only images are run",
    "storage_opt": _KERNEL,
    "use_api_socket": "tasks get no Docker API socket",
}
REFUSED_OF_ATTACHMENTS: Mapping[str, str] = {
    "gw_priority": "the node chooses the gateway",
    "interface_name": "interfaces are named by the node",
    "ipv6_address": "only an IPv4 address can be fixed",
    "link_local_ips": _KERNEL,
    "mac_address": REFUSED["mac_address"],
    "priority": "networks are attached in the order of their names",
}
# Values that ask for nothing. False equals 0. For two keys, such a value has a meaning.
_DEFAULTS: tuple[object, ...] = (None, False, "", "0", [], {})
_MEANINGFUL: tuple[object, ...] = (("entrypoint", []), ("cpuset", "0"))
# Each deploy asks the registry for the tag, which satisfies all of these.
_PULLING = re.compile(r"always|missing|if_not_present|refresh|daily|weekly|every_(?:\d+[wdhms])+")
# The periods that the kernel takes, in microseconds.
_PERIODS = range(1000, 1_000_001)
_MIN_NANO_CPUS = 10**7


class _Unsupported(Exception):
    """A value that cannot be applied. The message says why."""


class _Use(NamedTuple):
    """A key of a service or a network. With a `reason`, it is refused."""

    key: str
    value: object
    reason: str = ""
    verdict: str = "is not supported"


def decide_keys(
    stack: Stack, tree: Map, specs: Mapping[str, ServiceSpec], invalid: Mapping[str, Sequence[Gap]]
) -> None:
    """Apply the keys to `specs`, and list the applied and the refused ones in `stack`, whose networks are complete.

    `invalid` has the values that the translation has left out, by the key of their service.
    """
    # The text of a finding, before and after its users → each user and its line.
    users: dict[tuple[str, str], dict[str, Place]] = {}

    def record(use: _Use, name: str, shown: str, place: Place) -> None:
        if not use.reason:
            stack.applied_keys.add(late_keys.entry(late_keys.WITHHELD, name, use.key, use.value))
            return
        text = Finding(f"{use.key} ({shown}) {use.verdict}: {use.reason}", file=place.file, line=place.line)
        stack.unapplied[late_keys.entry(late_keys.UNSUPPORTED, name, use.key, use.value)] = one_line(text)
        users.setdefault((use.key, f"{use.verdict}: {use.reason}"), {}).setdefault(shown, place)

    services = tree["services"]
    for key, service in services.items():
        spec = specs[name := scoped(stack.name, key)]
        for use in (
            *_applied(spec, service),
            *_refused(service),
            *_devices(spec, service, tree),
            *_unset(service),
        ):
            record(use, name, key, place_of(services, key, use.key))
        for gap in (*(service.gaps or ()), *invalid[key]):
            # A service still has the key `build` only if it is not built.
            if gap.fault and not ((path := str(gap.path[-1])) == "build" and path in service):
                record(_Use(path, gap.text, gap.fault, "has an invalid value"), name, key, gap.place)
        dependencies = service.get("depends_on", {}).items()
        if restarting := sorted(scoped(stack.name, other) for other, one in dependencies if one.get("restart")):
            stack.restarts_with[name] = restarting
            record(_Use(late_keys.RESTART, restarting), name, key, service.place)
        for path, reason in _without_effect(service):
            users.setdefault((path, f"is ignored: {reason}"), {}).setdefault(key, place_of(services, key, path))
    created = {spec.annotations.name for spec in stack.networks}
    for key, network in tree.get("networks", {}).items():
        if (name := network.get("name") or scoped(stack.name, key)) in created:
            for use in _refused_of_network(network):
                record(use, name, f"network {key}", place_of(tree["networks"], key, use.key))
    for (path, verdict), places in sorted(users.items()):
        first, code = next(iter(places.values())), UNBUILT if path == "build" else ""
        text = one_line(f"{path} ({_listed(list(places))}) {verdict}")
        stack.warnings.append(Finding(text, file=first.file, line=first.line, code=code))


def _listed(names: list[str]) -> str:
    return ", ".join(names[:5]) + (f" and {len(names) - 5} more" if len(names) > 5 else "")


# --- applied keys -----------------------------------------------------------------------------------------------------
# Each function returns whether the value has an effect. It raises before it changes the spec.


def _applied(spec: ServiceSpec, service: Map) -> Iterator[_Use]:
    for key, apply in _APPLIED.items():
        if key in service and (service[key] not in _DEFAULTS or (key, service[key]) in _MEANINGFUL):
            value = [service[key], service.get("cpu_period")] if key == "cpu_quota" else service[key]
            try:
                if apply(spec, service):
                    yield _Use(key, value)
            except BadValue as error:
                yield _Use(key, value, error.allowed)
            except (_Unsupported, SpecError) as error:
                yield _Use(key, value, str(error))


def _number(value: object) -> int:
    if not re.fullmatch(r"-?[0-9]{1,15}", text := str(value)):
        raise _Unsupported("a whole number is needed")
    return int(text)


def _cpu_quota(spec: ServiceSpec, service: Map) -> bool:
    quota, period = _number(service["cpu_quota"]), _number(service.get("cpu_period") or 0)
    if quota == -1:
        return False
    nano_cpus = nano_cpus_of(quota, period)
    if (period and period not in _PERIODS) or not _MIN_NANO_CPUS <= nano_cpus < 1 << 63:
        raise _Unsupported("cpu_period must be 1000 to 1000000, and the quota at least a hundredth of it")
    limits = spec.task.resources.limits
    if limits.nano_cpus not in (0, nano_cpus):
        raise _Unsupported("cpus: sets another limit")
    is_new, limits.nano_cpus = not limits.nano_cpus, nano_cpus
    return is_new


def _cpu_choice(spec: ServiceSpec, choice: ResourceRequirements) -> bool:
    check_cpu_choice(choice)
    spec.task.resources.MergeFrom(choice)
    return True


def _cgroup(spec: ServiceSpec, service: Map) -> bool:
    if service["cgroup"] == HOST:
        spec.task.container.cgroup = HOST
    else:
        spec.task.container.private_cgroup = True
    return True


def _device_rules(spec: ServiceSpec, service: Map) -> bool:
    for rule in service["device_cgroup_rules"]:
        parse_device_rule(rule)
    spec.task.container.device_rules.extend(service["device_cgroup_rules"])
    return True


def _block_limits(spec: ServiceSpec, service: Map) -> bool:
    throttles = []
    for key, limits in service["blkio_config"].items():
        if limits in _DEFAULTS or key.startswith("x-"):
            continue
        if key not in THROTTLES:
            raise _Unsupported(f"tasks have no {key}, but only {', '.join(THROTTLES)}")
        if not isinstance(limits, list) or not all(isinstance(one, Map) and "rate" in one for one in limits):
            raise _Unsupported(f"{key} needs a list of path: and rate:")
        for one in limits:
            rate = parse_size(text_of(one["rate"]))
            throttles.append(Throttle(kind=THROTTLES[key], device=text_of(one.get("path")), rate=rate))
            check_throttle(throttles[-1])
    spec.task.container.throttles.extend(sorted(throttles, key=lambda throttle: throttle.kind))
    return bool(throttles)


def _domain_name(spec: ServiceSpec, service: Map) -> bool:
    # As in Docker, the sysctl takes precedence, and the node keeps its own domain.
    container = spec.task.container
    if DOMAIN in container.sysctls or container.uts:
        return False
    container.sysctls[DOMAIN] = service["domainname"]
    return True


def _empty_entrypoint(spec: ServiceSpec, service: Map) -> bool:
    # Docker then runs the image's command, unless the service has one. With [""] it would not.
    container = spec.task.container
    if service["entrypoint"]:
        return False
    if container.args:
        container.command[:] = [""]
    else:
        container.no_entrypoint = True
    return True


def _pull_policy(_: ServiceSpec, service: Map) -> bool:
    # The client applies `never` when it pins the image, and `build` when it chooses the builds.
    policy: str = service["pull_policy"]
    if policy not in ("never", "build") and not _PULLING.fullmatch(policy):
        raise _Unsupported("always, missing, never, build, daily, weekly or every_DURATION is needed")
    return policy == "never" or (policy == "build" and "build" in service)


def _runtime(spec: ServiceSpec, service: Map) -> bool:
    # protections.py refuses the runtimes that isolate more.
    if service["runtime"] == "nvidia" and not any(one.kind == GPU for one in spec.task.resources.reservations.generic):
        raise _Unsupported("nvidia gives a task no GPU; write gpus: all")
    return False


_APPLIED: Mapping[str, Callable[[ServiceSpec, Map], bool]] = {
    "blkio_config": _block_limits,
    "cgroup": _cgroup,
    "cpu_quota": _cpu_quota,
    "cpu_shares": lambda spec, one: _cpu_choice(spec, ResourceRequirements(cpu_shares=_number(one["cpu_shares"]))),
    "cpuset": lambda spec, one: _cpu_choice(spec, ResourceRequirements(cpuset_cpus=one["cpuset"])),
    "device_cgroup_rules": _device_rules,
    "domainname": _domain_name,
    "entrypoint": _empty_entrypoint,
    late_keys.PULL_POLICY: _pull_policy,
    "runtime": _runtime,
}


def _unset(service: Map) -> Iterator[_Use]:
    """Yield the variables without a value, which remove those of the image."""
    if names := sorted(name for name, value in service.get("environment", {}).items() if value is None):
        yield _Use(late_keys.UNSET, names)


def _devices(spec: ServiceSpec, service: Map, tree: Map) -> Iterator[_Use]:
    """Yield the relative devices of the service's volumes."""
    volumes = (tree["volumes"][one["source"]] for one in service.get("volumes", ()) if _is_named_volume(one))
    devices = [volume.get("driver_opts", {}).get("device") for volume in volumes]
    if resolved := [device.written for device in devices if isinstance(device, ResolvedDevice)]:
        yield _Use(late_keys.DEVICE, resolved)
    if relative := [bound_device(mount) for mount in spec.task.container.mounts if late_keys.is_relative(mount)]:
        yield _Use(late_keys.DEVICE, relative, "nodes do not have the project's folder; write an absolute path")


def _is_named_volume(mount: Map) -> bool:
    return mount["type"] == "volume" and bool(mount.get("source"))


# --- other keys -------------------------------------------------------------------------------------------------------


def _refused(service: Map) -> Iterator[_Use]:
    yield from (_Use(key, service[key], why) for key, why in REFUSED.items() if service.get(key) not in _DEFAULTS)
    for key, why in REFUSED_OF_ATTACHMENTS.items():
        if given := {name: one[key] for name, one in service["networks"].items() if one.get(key) not in _DEFAULTS}:
            yield _Use(f"networks.{key}", given, why)
    if mode := service.get("cgroupns_mode"):
        yield _Use("cgroupns_mode", mode, f"write cgroup: {mode}")
    mode = service.get("network_mode", "")
    if mode not in ("", "bridge", "default", HOST, NONE) and not is_shared(mode):
        yield _Use("network_mode", mode, f"name {mode} under networks:")
    for option in security_options(service.get("security_opt", ())).unknown:
        # Nodes confine nothing by SELinux, so its labels have no effect.
        if not is_seccomp(option) and not option.startswith(("label:", "label=")):
            yield _Use("security_opt", option, f"tasks have no option {option}")
    if described := list(filter(is_described_device, service.get("devices", ()))):
        yield _Use("devices", described, f"the scheduler assigns devices such as {described[0]}; write gpus:")
    for mount in service.get("volumes", ()):
        if isinstance(target := mount["target"], TargetWithUnknownOption):
            yield _Use(late_keys.MOUNT_OPTIONS, target, f"the mount at {target} has an unknown option")
    reservations = service.get("deploy", {}).get("resources", {}).get("reservations", {})
    if others := [device for device in reservations.get("devices", ()) if not is_gpu(device)]:
        yield _Use("deploy.resources.reservations.devices", others, "nodes offer GPUs only; use generic_resources")


def _refused_of_network(network: Mapping[str, Any]) -> Iterator[_Use]:
    if network.get("enable_ipv4") is False:
        yield _Use("enable_ipv4", False, "networks always have IPv4")
    if options := network.get("ipam", {}).get("options"):
        yield _Use("ipam.options", options, _ADDRESSES)


def _without_effect(service: Map) -> Iterator[tuple[str, str]]:
    """Yield each key that another key or a flag of the command overrides, with the reason."""
    if service.get("build"):
        yield "build", "an existing image is run as it is; flota stack deploy --build builds it"
    if service.get("network_mode") == NONE and service.get("ports"):
        yield "ports", "the service has network_mode: none"
    if key := overridden_gpus(service):
        yield key, "another key sets the number of GPUs"
