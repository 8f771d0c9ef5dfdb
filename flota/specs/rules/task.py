"""Validation of a task's spec, except its container: resources, restarts, placement, networks, logging.

Limits and texts follow SwarmKit's manager/controlapi.
"""

import ipaddress
import re
from collections.abc import Iterable

from flota.specs import constraints
from flota.specs.errors import SpecError, check_each, within
from flota.specs.limits import ALL_OF_NODE, MIN_MEMORY_BYTES, MIN_NANO_CPUS
from flota.specs.logs import log_drivers
from flota.specs.messages.diagnostics import Diagnostic
from flota.specs.messages.enum_names import check_word
from flota.specs.messages.error_reasons import Reason
from flota.specs.networks.network_options import FALSE, STABLE_ADDRESS_OPTION, TRUE
from flota.specs.rules.container import check_container
from flota.specs.rules.names import check_duration
from flota.v1.specs_pb2 import TaskSpec
from flota.v1.types_pb2 import (
    Driver,
    GenericResource,
    NetworkAttachmentConfig,
    Placement,
    PlacementStrategy,
    ResourceRequirements,
    Resources,
    RestartPolicy,
)

_MAX_ALIAS = 253
_SPREAD = re.compile(r"(?:node|engine)\.labels\..+")
# Prefixes and names of known constraint keys.
_KNOWN_KEYS = frozenset(key for key in constraints.KEYS if not key.endswith(".KEY"))
_KNOWN_PREFIXES = tuple(f"{key.rpartition('.')[0]}." for key in constraints.KEYS if key.endswith((".KEY", ".NAME")))
_FIXED_VALUES = {"node.role": ("manager", "worker"), "node.platform.os": ("linux",)}

_MAX_CPU_SHARES = 262_144
_CPU_RANGE = re.compile(r"([0-9]{1,4})(?:-([0-9]{1,4}))?")


def check_task(task: TaskSpec) -> None:
    """Validate a task spec, except for references, which need the store."""
    if not task.HasField("container"):
        raise SpecError("container", "the task has no container: an image must be named")
    with within("container"):
        check_container(task.container)
    with within("resources"):
        check_resources(task.resources)
    with within("restart"):
        check_restart(task.restart)
    with within("placement"):
        check_placement(task.placement)
    if task.HasField("log_driver"):
        with within("log_driver"):
            check_log_driver(task.log_driver)
    check_each("networks", task.networks, check_attachment)


def check_log_driver(driver: Driver) -> None:
    """Check that workers support the log driver. Options without a driver name apply to the default, json-file."""
    try:
        log_drivers.check(driver)
    except log_drivers.LogDriverError as error:
        at_fault = ("options", error.option) if error.option in driver.options else ("name",)
        raise SpecError(at_fault, str(error)) from None


def check_resources(resources: ResourceRequirements) -> None:
    """Validate limits and reservations. As in Docker, a reservation may exceed its limit."""
    limits, reserved = resources.limits, resources.reservations
    with within("limits"):
        _check_amounts("limit", limits)
        if limits.generic:
            raise SpecError("generic", "generic resources cannot be limited, only reserved")
    with within("reservations"):
        _check_amounts("reservation", reserved)
        _check_generic(reserved.generic)
    if resources.pids_limit < 0:
        raise SpecError.of("pids_limit", "process limit", resources.pids_limit, "0 (no limit) or more is allowed")
    if resources.cpuset_mems:
        raise SpecError("cpuset_mems", "a set of memory nodes is for containers without a service only")
    check_cpu_choice(resources)
    _check_swap(resources)


def check_cpu_choice(resources: ResourceRequirements) -> None:
    """Validate the CPU shares and the set of CPUs. Only a node knows whether it has those CPUs."""
    if not 0 <= resources.cpu_shares <= _MAX_CPU_SHARES:
        raise SpecError.of("cpu_shares", "CPU shares", resources.cpu_shares, f"0 to {_MAX_CPU_SHARES} are allowed")
    for part in resources.cpuset_cpus.split(",") if resources.cpuset_cpus else ():
        found = _CPU_RANGE.fullmatch(part.strip())
        if found is None or int(found[2] or found[1]) < int(found[1]):
            raise SpecError.of("cpuset_cpus", "set of CPUs", resources.cpuset_cpus, "a list such as 0-2,5 is needed")


def _check_swap(resources: ResourceRequirements) -> None:
    swap, limit = resources.memory_swap_bytes, resources.limits.memory_bytes
    allowed = ""
    if swap < -1:
        allowed = "allowed are bytes, 0 (default) and -1 (no limit)"
    elif swap > 0 and not limit:
        allowed = "a memory limit is needed, too"
    elif 0 < swap < limit:
        allowed = f"it includes the memory limit of {limit}; not less is allowed"
    if allowed:
        raise SpecError.of("memory_swap_bytes", "memory and swap limit", swap, allowed)


def _check_amounts(word: str, amounts: Resources) -> None:
    if amounts.nano_cpus and amounts.nano_cpus < MIN_NANO_CPUS:
        allowed = "at least 0.001 CPU is needed (0 = none)"
        raise SpecError.of("nano_cpus", f"CPU {word}", _cpus(amounts.nano_cpus), allowed)
    if amounts.memory_bytes and amounts.memory_bytes < MIN_MEMORY_BYTES:
        allowed = "at least 4MiB are needed (0 = none)"
        code = Reason.TOO_LITTLE_MEMORY if 0 < amounts.memory_bytes < 10_000 else ""
        rule = Diagnostic(allowed, code, {"bytes": str(amounts.memory_bytes)})
        raise SpecError.of("memory_bytes", f"memory {word}", amounts.memory_bytes, rule)


def _cpus(nano_cpus: int) -> float:
    return nano_cpus / 1e9


def _check_generic(generic: Iterable[GenericResource]) -> None:
    seen: set[str] = set()
    for resource in generic:
        if not resource.kind:
            raise SpecError("generic", "a generic resource has no kind: write KIND=COUNT, for example gpu=2")
        if resource.name or (resource.count <= 0 and resource.count != ALL_OF_NODE):
            raise SpecError.of(
                "generic", f"generic resource {resource.kind}", resource.name or resource.count,
                "a count of 1 or more, or -1 for all, is needed: the scheduler chooses which",
            )  # fmt: skip
        if resource.kind in seen:
            raise SpecError.of("generic", "generic resource", resource.kind, "it is given twice")
        seen.add(resource.kind)


def check_restart(restart: RestartPolicy) -> None:
    """A restart policy; an empty one is the default."""
    check_word("condition", "restart condition", restart.condition, RestartPolicy.Condition)
    check_duration("delay", "restart delay", restart.delay)
    check_duration("window", "restart window", restart.window)


def is_spread_label(descriptor: str) -> bool:
    """Whether a placement preference names a label. As in Docker, any other is ignored."""
    return bool(_SPREAD.fullmatch(descriptor))


def check_placement(placement: Placement) -> None:
    """Check that constraints are valid."""
    check_word("strategy", "placement strategy", placement.strategy, PlacementStrategy)
    check_each("constraints", placement.constraints, constraints.parse)


def unknown_keys(placement: Placement) -> list[str]:
    """Valid constraints that no node can ever fulfil, because their key is unknown."""
    found = []
    for expression in placement.constraints:
        key = constraints.parse(expression).key.lower()
        if key not in _KNOWN_KEYS and not key.startswith(_KNOWN_PREFIXES):
            found.append(expression)
    return found


def unmeetable(placement: Placement) -> list[str]:
    """Describe each valid constraint that no node can ever meet, with what is allowed instead."""
    never = "no task will ever be scheduled"
    texts = [
        f"constraint {expression!r} has a key that no node has: {never}; keys are {', '.join(constraints.KEYS)}"
        for expression in unknown_keys(placement)
    ]
    for constraint in constraints.parse_all(placement.constraints):
        values = _FIXED_VALUES.get(constraint.key.lower())
        if values and not constraint.negated and constraint.value.lower() not in values:
            texts.append(f"no node can meet '{constraint}', so {never}: {constraint.key} is {' or '.join(values)}")
    return texts


def check_attachment(attachment: NetworkAttachmentConfig) -> None:
    """A task's network attachment, before its name is resolved."""
    if not attachment.target:
        raise SpecError("target", "a network attachment names no network")
    for index, alias in enumerate(attachment.aliases):
        # As in Docker, an alias that is no DNS name is accepted, and never matches a query.
        if not (alias.isprintable() and 0 < len(alias) <= _MAX_ALIAS):
            allowed = f"1 to {_MAX_ALIAS} printable characters are needed"
            raise SpecError.of(("aliases", index), "network alias", alias, allowed)
    for index, address in enumerate(attachment.addresses):
        try:
            ipaddress.IPv4Address(address.partition("/")[0])
        except ValueError:
            allowed = "an IPv4 address is needed"
            raise SpecError.of(("addresses", index), "network address", address, allowed) from None
    option = STABLE_ADDRESS_OPTION
    if (value := attachment.driver_options.get(option, "")).lower() not in (*TRUE, *FALSE):
        raise SpecError.of(("driver_options", option), f"option {option}", value, "no value, true or false is needed")
