"""The keys that releases before 0.12.0 ignored, and that a deploy applies or refuses only where they are new. Pure.

A service that runs without such a key goes on without it while the key's value is unchanged. An upgrade and an
unchanged file would otherwise restart and throttle it. A revision records that choice among its unapplied entries
(unapplied.py). The entry of a key is "KIND SUBJECT KEY DIGEST", where the subject is a service or a network.
"""

import copy
import hashlib
import json
import re
from collections.abc import Callable, Mapping
from typing import Any

from flota.specs.containers.host_lines import DOMAIN
from flota.specs.volumes.host_paths import bound_device
from flota.stacks.errors import one_line
from flota.stacks.model import Stack, StackState
from flota.v1.specs_pb2 import ServiceSpec
from flota.v1.stack_pb2 import StackRevision
from flota.v1.types_pb2 import Mount, Throttle

# The kinds of entries: a key that no deploy applies, and one that a deploy would apply if it were new.
UNSUPPORTED, WITHHELD = "unsupported", "withheld"
DEVICE, MOUNT_OPTIONS = "volumes.driver_opts.device", "volumes.options"
PULL_POLICY, RESTART = "pull_policy", "depends_on.restart"
# The variables of `environment` that have no value.
UNSET = "environment.unset"
# The lists under `blkio_config`.
THROTTLES: Mapping[str, Throttle.Kind.ValueType] = {
    "device_read_bps": Throttle.KIND_READ_BYTES,
    "device_write_bps": Throttle.KIND_WRITE_BYTES,
    "device_read_iops": Throttle.KIND_READ_OPERATIONS,
    "device_write_iops": Throttle.KIND_WRITE_OPERATIONS,
}

# Invalid values of these keys are left out (compose/invalid_values.py).
_WITH_INVALID_VALUES = frozenset({
    "build", "devices", "dns", "extra_hosts", "networks.ipv4_address", "ports", "restart", "shm_size", "stop_signal",
    "tmpfs",
})  # fmt: skip
# `docker stack deploy` accepts these keys and ignores them. It refuses the others.
_OF_SWARM = frozenset({
    "cgroup_parent", "cgroupns_mode", "domainname", "entrypoint", "external_links", "mac_address", "network_mode",
    "devices", "networks.ipv6_address", "security_opt", DEVICE, MOUNT_OPTIONS, *_WITH_INVALID_VALUES,
})  # fmt: skip
# No search of a source finds these.
_UNTRACED = (DEVICE, MOUNT_OPTIONS, UNSET)
# What follows a key in a file, for keys of which only some values were ignored.
_VALUES = {
    "entrypoint": r"""(?:\[\s*\]|""|'')""",
    PULL_POLICY: r"""["']?(?!always|missing|if_not_present)[\w$]""",
    RESTART: r"\W?(?:true|\$)",
}
_KEY_OF_WARNING = re.compile(r"(?:^|: )([a-z0-9_.]+)(?:: |$)")
# The warning of an invalid value: "services.web.dns[0]: … is ignored", or "tmpfs (web, /a): … is ignored".
_KEY_OF_INVALID = re.compile(r"(?:^|: )services\.[\w-]+\.([a-z_]+)|^(tmpfs) ")


def _drop_cgroup(spec: ServiceSpec) -> None:
    spec.task.container.cgroup, spec.task.container.private_cgroup = "", False


def _drop_entrypoint(spec: ServiceSpec) -> None:
    spec.task.container.no_entrypoint = False
    del spec.task.container.command[:]


def _drop_unset(spec: ServiceSpec) -> None:
    spec.task.container.env[:] = [variable for variable in spec.task.container.env if "=" in variable]


# By key: takes its effect out of a spec.
_UNDO: Mapping[str, Callable[[ServiceSpec], object]] = {
    "blkio_config": lambda spec: spec.task.container.ClearField("throttles"),
    "cgroup": _drop_cgroup,
    "cpu_quota": lambda spec: spec.task.resources.limits.ClearField("nano_cpus"),
    "cpu_shares": lambda spec: spec.task.resources.ClearField("cpu_shares"),
    "cpuset": lambda spec: spec.task.resources.ClearField("cpuset_cpus"),
    "device_cgroup_rules": lambda spec: spec.task.container.ClearField("device_rules"),
    "domainname": lambda spec: spec.task.container.sysctls.pop(DOMAIN, None),
    "entrypoint": _drop_entrypoint,
    UNSET: _drop_unset,
}


def entry(kind: str, subject: str, key: str, value: Any) -> str:
    """Return the entry of a key with this value."""
    digest = hashlib.sha256(json.dumps(value, sort_keys=True).encode()).hexdigest()[:8]
    return one_line(f"{kind} {subject} {key} {digest}")


def parts_of(entry: str) -> tuple[str, str]:
    """Return the subject and the key of an entry."""
    subject, key = [*entry.split(" "), "", ""][1:3]
    return subject, key


def is_late_key(entry: str) -> bool:
    """Whether an unapplied entry is of a kind that releases before 0.12.0 do not record."""
    return entry.partition(" ")[0] in (UNSUPPORTED, WITHHELD)


def is_reported(entry: str) -> bool:
    """Whether users hear of an unapplied entry. Most variables without a value are in no image, and change nothing."""
    return not (entry.startswith(f"{WITHHELD} ") and parts_of(entry)[1] == UNSET)


def has_pull_policy(stack: Stack, service: str, policy: str) -> bool:
    """Whether that value of `pull_policy` is applied to the service."""
    key = entry(WITHHELD, service, PULL_POLICY, policy)
    return key in stack.applied_keys and key not in stack.unapplied


def refuse_never_pulled(stack: Stack) -> None:
    """Refuse `pull_policy: never` for the images that a commit does not build. The leader asks their registries."""
    for spec in (spec for spec in stack.services if has_pull_policy(stack, spec.annotations.name, "never")):
        stack.applied_keys.discard(entry(WITHHELD, name := spec.annotations.name, PULL_POLICY, "never"))
        if stack.build_of(spec) is None:
            text = f"{PULL_POLICY} ({name}) is not supported: a followed stack looks its images up in their registries"
            stack.unapplied[entry(UNSUPPORTED, name, PULL_POLICY, "never")] = text


def is_relative(mount: Mount) -> bool:
    """Whether a volume binds a relative path, which no node can find."""
    return bool(device := bound_device(mount)) and not device.startswith(("/", "{{"))


def is_ignored_by_swarm(key: str) -> bool:
    """Whether a service of `docker stack deploy` may have had the key."""
    return key in _OF_SWARM


def runs_without(entry: str, state: StackState) -> bool:
    """Whether the entry's service exists, and shows no effect of the key."""
    name, key = parts_of(entry)
    if name not in state.services:
        return False
    running = state.services[name].spec
    if key == DEVICE:
        return any(map(is_relative, running.task.container.mounts))
    without = copy.deepcopy(running)
    _UNDO.get(key, id)(without)
    return _applied_parts(without) == _applied_parts(running)


def _applied_parts(spec: ServiceSpec) -> tuple[object, ...]:
    # Clearing a field creates the empty messages around it, so whole specs do not compare.
    resources = spec.task.resources
    return spec.task.container, resources.limits.nano_cpus, resources.cpu_shares, resources.cpuset_cpus


def withhold(stack: Stack, state: StackState) -> list[str]:
    """Take the keys that `stack.unapplied` withholds out of the stack. Returns warnings."""
    withheld = sorted(entry for entry in stack.unapplied if entry.startswith(f"{WITHHELD} "))
    specs = {spec.annotations.name: spec for spec in stack.services}
    restarts_with = dict(stack.restarts_with)
    for name, key in map(parts_of, stack.applied_keys.intersection(withheld)):
        if name not in specs or name not in state.services:
            continue
        specs[name] = copy.deepcopy(specs[name])
        if key == DEVICE:
            _keep_devices(specs[name], state.services[name].spec)
        elif key == RESTART:
            restarts_with.pop(name, None)
        elif key in _UNDO:
            _UNDO[key](specs[name])
    stack.services = [specs[spec.annotations.name] for spec in stack.services]
    stack.applied_keys, stack.restarts_with = stack.applied_keys.difference(withheld), restarts_with
    remedy = "to apply it, deploy once without it, and then with it"
    return [f"{stack.unapplied[entry]}; {remedy}" for entry in filter(is_reported, withheld)]


def _keep_devices(spec: ServiceSpec, running: ServiceSpec) -> None:
    devices = {mount.source: bound_device(mount) for mount in running.task.container.mounts if is_relative(mount)}
    for mount in spec.task.container.mounts:
        if mount.source in devices and bound_device(mount):
            mount.volume_driver.options["device"] = devices[mount.source]


class EarlierRevision:
    """A revision of a release before 0.12.0, whose warnings and source tell which keys its files had."""

    def __init__(self, revision: StackRevision, source: str) -> None:
        """`source` has no comments."""
        self._source = source
        self._subjects = {spec.annotations.name for spec in revision.services}
        self._subjects.update(spec.annotations.name for spec in revision.networks)
        self._tells_nothing = not source and not revision.lists_warnings and not revision.warnings
        self._users: dict[str, set[str]] = {}
        # The keys that had an invalid value. Its warning may name the service that another one extends.
        self._invalid: set[str] = set()
        for warning in revision.warnings:
            if " is ignored" in warning and (found := _KEY_OF_INVALID.search(warning)):
                self._invalid.add(found[1] or found[2])
            subject, _, users = warning.rpartition(") is ignored")[0].rpartition(" (")
            if (found := _KEY_OF_WARNING.search(subject)) is None:
                continue
            key = found[1]
            # A warning names five services, and counts the others. It does not have a network's full name.
            is_vague = users.endswith(" more") or users.startswith("network ")
            named = self._subjects if is_vague else {f"{revision.stack}_{user}" for user in users.split(", ")}
            self._users.setdefault(key, set()).update(named)

    def had(self, subject: str, key: str) -> bool:
        """Whether the service or network may have had the key."""
        if key in _WITH_INVALID_VALUES and key.partition(".")[0] in self._invalid:
            return subject in self._subjects
        if key not in self._users:
            # A revision keeps only some warnings, and a deploy that has changed nothing renews only its source.
            written = rf"""\b{re.escape(key.rpartition(".")[2])}["']?:\s*{_VALUES.get(key, "")}"""
            is_possible = self._tells_nothing or key in _UNTRACED or re.search(written, self._source)
            self._users[key] = self._subjects if is_possible else set()
        return subject in self._users[key]
