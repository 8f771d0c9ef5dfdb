"""Converts the flags of `service create` to a spec, and applies the flags of `service update` to an existing spec.

Pure; flags are a mapping from click's names to values, and omitted ones are None or empty.
"""

import copy
from collections.abc import Mapping, Sequence
from typing import Any

from flota.cli.service.lists import Warn, change_lists
from flota.cli.service.options import LISTS
from flota.cli.service.scalars import apply_settings, read_settings
from flota.client.services import set_replicas
from flota.specs.errors import did_you_mean
from flota.specs.settings.row import Setting
from flota.specs.settings.service import SERVICE_SETTINGS
from flota.terminal.failures import BadFlag
from flota.v1.specs_pb2 import ServiceSpec

MODES = ("replicated", "global", "replicated-job", "global-job")

# The list flags. `service create --env` corresponds to `service update --env-add`.
_LISTS = {each.name for each in LISTS}


def _ignore(warning: str) -> None:
    pass


def spec_of_flags(image: str, arguments: Sequence[str], flags: Mapping[str, Any], warn: Warn = _ignore) -> ServiceSpec:
    """A new service's spec. Raises BadFlag."""
    spec = ServiceSpec()
    given = {f"{name}_add" if name in _LISTS else name: value for name, value in flags.items()} | {"creating": True}
    _set_mode(spec, given)
    spec.task.container.image = image
    spec.task.container.args.extend(arguments)
    _change(spec, given, {}, warn)
    return spec


def changed_spec(
    old: ServiceSpec, flags: Mapping[str, Any], network_ids: Mapping[str, str], warn: Warn = _ignore
) -> ServiceSpec:
    """Return a copy of `old` with the flags applied. `network_ids` maps network names to ids. Raises BadFlag."""
    spec = copy.deepcopy(old)
    _change_count(spec, flags)
    _change(spec, flags, network_ids, warn)
    if flags.get("force") or flags.get("renew_anon_volumes"):
        spec.task.force_update += 1
    return spec


def _change(spec: ServiceSpec, flags: Mapping[str, Any], network_ids: Mapping[str, str], warn: Warn) -> None:
    if spec.task.HasField("log_driver") and flags.get("log_driver") not in (None, spec.task.log_driver.name):
        # The old driver's options do not apply to a new driver.
        spec.task.log_driver.options.clear()
    values = read_settings(SERVICE_SETTINGS, flags)
    _reset_health(spec, values, disable=bool(flags.get("no_healthcheck")))
    apply_settings(spec, values)
    if flags.get("schedule") == "" or not spec.schedule.ByteSize():
        spec.ClearField("schedule")
    change_lists(spec, flags, network_ids, warn)


def _set_mode(spec: ServiceSpec, flags: Mapping[str, Any]) -> None:
    mode = str(flags.get("mode") or "replicated").lower()
    replicas, concurrent = flags.get("replicas"), flags.get("max_concurrent")
    if mode not in MODES:
        raise BadFlag(f"invalid --mode {mode!r}: one of {', '.join(MODES)} is needed{did_you_mean(mode, MODES)}")
    for name, value in (("replicas", replicas), ("max-concurrent", concurrent)):
        if value is not None and value < 0:
            raise BadFlag(f"invalid --{name} {value}: it cannot be negative")
    if replicas is not None and mode not in ("replicated", "replicated-job"):
        raise BadFlag(f"--replicas can only be used with --mode replicated or replicated-job, not {mode}")
    if concurrent is not None and mode != "replicated-job":
        raise BadFlag(f"--max-concurrent can only be used with --mode replicated-job, not {mode}")
    match mode:
        case "replicated":
            spec.replicated.replicas = 1 if replicas is None else replicas
        case "global":
            getattr(spec, "global").SetInParent()
        case "replicated-job":
            total = 1 if replicas is None else replicas
            spec.replicated_job.total_completions = total
            spec.replicated_job.max_concurrent = total if concurrent is None else concurrent
        case "global-job":
            spec.global_job.SetInParent()


def _change_count(spec: ServiceSpec, flags: Mapping[str, Any]) -> None:
    replicas, concurrent = flags.get("replicas"), flags.get("max_concurrent")
    mode = spec.WhichOneof("mode") or "replicated"
    if replicas is not None:
        set_replicas(spec, replicas)
    if concurrent is not None:
        if mode != "replicated_job":
            raise BadFlag("--max-concurrent can only be used with replicated-job mode")
        spec.replicated_job.max_concurrent = concurrent


def _reset_health(spec: ServiceSpec, given: Mapping[Setting, Any], *, disable: bool) -> None:
    """Apply --no-healthcheck, or undo an earlier one because a --health-… flag is given.

    A command, an HTTP check and a TCP check replace each other.
    """
    flag = next((each.long_flag for each in given if each.field.startswith("task.container.healthcheck.")), "")
    if disable and flag:
        raise BadFlag(f"--no-healthcheck conflicts with {flag}")
    check = spec.task.container.healthcheck
    if disable or (flag and check.test[:1] == ["NONE"]):
        check.Clear()
    if disable:
        check.test.append("NONE")
    flags_with_value = {each.long_flag for each, value in given.items() if value}
    if flags_with_value & {"--health-cmd", "--health-http", "--health-tcp"}:
        del check.test[:]
        check.http, check.tcp = "", 0
