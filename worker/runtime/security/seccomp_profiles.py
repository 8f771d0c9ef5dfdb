"""Translates users' seccomp profiles from Docker's format to config.json. Pure.

Docker's format is that of the OCI runtime specification, but each rule may name capabilities, architectures and a
minimum kernel for which it applies (includes) or does not (excludes).
"""

import json
import re
from collections.abc import Collection, Mapping
from typing import Any

# SCMP_ACT_NOTIFY is excluded: without a listener, the container would block forever.
_ACTIONS = frozenset(
    f"SCMP_ACT_{name}" for name in ("ALLOW", "ERRNO", "KILL", "KILL_PROCESS", "KILL_THREAD", "LOG", "TRAP")
)
_RULE_KEYS = ("action", "errnoRet", "args")
# platform.machine() → the names in Go and in libseccomp.
_MACHINES = {
    "x86_64": ("amd64", "SCMP_ARCH_X86_64"),
    "aarch64": ("arm64", "SCMP_ARCH_AARCH64"),
    "riscv64": ("riscv64", "SCMP_ARCH_RISCV64"),
}


class BadProfile(ValueError):
    """A seccomp profile is invalid. The message is for users."""


def chosen(text: str, capabilities: Collection[str], architecture: str, kernel: str) -> dict[str, Any]:
    """Convert the Docker seccomp profile `text` to OCI's `linux.seccomp`. Raises BadProfile.

    Only the rules for the given capabilities, architecture and kernel release (such as 6.1.0) are kept.
    """
    try:
        given = json.loads(text)
    except (ValueError, RecursionError) as error:
        raise BadProfile(f"it is no JSON: {error}") from None
    if not isinstance(given, dict):
        raise BadProfile("an object with defaultAction and syscalls is needed")
    result: dict[str, Any] = {"defaultAction": _action(given.get("defaultAction")), "syscalls": []}
    if isinstance(number := given.get("defaultErrnoRet"), int):
        result["defaultErrnoRet"] = number
    machine, name = _MACHINES.get(architecture, (architecture, ""))
    if architectures := _architectures(given, name):
        result["architectures"] = architectures
    for rule in _list(given, "syscalls"):
        if not isinstance(rule, dict):
            raise BadProfile(f"invalid rule {rule!r}: an object is needed")
        names = _list(rule, "names") or [rule.get("name")]
        if not all(isinstance(one, str) and one for one in names):
            raise BadProfile(f"invalid names {names!r} of system calls")
        _action(rule.get("action"))
        if _counts(rule, capabilities, machine, kernel):
            kept = {key: rule[key] for key in _RULE_KEYS if rule.get(key) is not None}
            result["syscalls"].append({"names": names, **kept})
    return result


def _action(value: object) -> str:
    if not isinstance(value, str) or value not in _ACTIONS:
        raise BadProfile(f"invalid action {value!r}: one of {', '.join(sorted(_ACTIONS))}")
    return value


def _list(part: Mapping[str, Any], key: str) -> list[Any]:
    value = part.get(key)
    if value is not None and not isinstance(value, list):
        raise BadProfile(f"invalid {key} {value!r}: a list is needed")
    return value or []


def _caps(part: Mapping[str, Any]) -> set[str]:
    names = _list(part, "caps")
    if any(isinstance(one, list | dict) for one in names):
        raise BadProfile(f"invalid caps {names!r}: a list of names is needed")
    return set(names)


def _architectures(given: Mapping[str, Any], name: str) -> list[str]:
    for one in _list(given, "archMap"):
        if isinstance(one, dict) and one.get("architecture") == name:
            return [name, *_list(one, "subArchitectures")]
    return _list(given, "architectures")


def _counts(rule: Mapping[str, Any], capabilities: Collection[str], machine: str, kernel: str) -> bool:
    with_, without = (rule.get(key) or {} for key in ("includes", "excludes"))
    if not isinstance(with_, dict) or not isinstance(without, dict):
        raise BadProfile("invalid includes or excludes: objects are needed")
    needed, arches = _caps(with_), _list(with_, "arches")
    if not needed <= set(capabilities) or (arches and machine not in arches):
        return False
    if _version(kernel) < _version(str(with_.get("minKernel") or "0")):
        return False
    newest = without.get("minKernel")
    return not (
        _caps(without) & set(capabilities)
        or machine in _list(without, "arches")
        or (newest and _version(kernel) >= _version(str(newest)))
    )


def _version(release: str) -> tuple[int, ...]:
    return tuple(int(number) for number in re.findall(r"\d+", release)[:2])
