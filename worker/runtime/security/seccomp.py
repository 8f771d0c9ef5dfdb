"""The default seccomp profile: the system calls that a container may make (linux.seccomp in config.json). Pure.

It allows the same calls as Docker's default profile. A denied call that system_calls.py lists fails with EPERM. An
unlisted call, such as one from a newer kernel, fails with ENOSYS, so that programs use a fallback. The kernel caches
which calls are allowed regardless of their arguments, so the length of the list does not slow programs down.
"""

from collections.abc import Collection, Iterator
from functools import lru_cache
from typing import Any

from flota.worker.runtime.security.system_calls import NEVER, OF_ARCHITECTURE, ORDINARY, WITH_CAPABILITY

_EPERM, _ENOSYS = 1, 38
_ADMIN = "CAP_SYS_ADMIN"
# CLONE_NEWCGROUP, NEWUTS, NEWIPC, NEWUSER, NEWPID, NEWNET, NEWNS
_NEW_NAMESPACES = 0x7E020000
# The last socket family of linux/socket.h, AF_MCTP. Larger numbers are denied, also because the kernel would ignore
# their upper 32 bits.
_LAST_FAMILY = 45
DENIED_FAMILIES = {
    # Linux has removed these. Older kernels still load their unmaintained modules on demand.
    "AX25": 3, "IPX": 4, "APPLETALK": 5, "NETROM": 6, "ROSE": 11, "DECnet": 12, "ECONET": 19, "ATMSVC": 20, "IRDA": 23,
    "WANPIPE": 25, "ISDN": 34, "CAIF": 37,
    # The kernel's ciphers have had privilege escalation bugs.
    "ALG": 38,
    # It bypasses network namespaces, and reaches the host of a virtual machine.
    "VSOCK": 40,
}  # fmt: skip
# Only AF_UNIX and AF_TIPC have pairs. For another family, socketpair(2) would load its module before it fails.
_FAMILIES_WITH_PAIRS = (1, 30)
# Allowed personality(2) values: Linux, 32-bit, old release number, both combined, and the query value.
_PERSONALITIES = (0x0, 0x8, 0x20000, 0x20008, 0xFFFFFFFF)
_ARCHITECTURES = {
    "x86_64": ["SCMP_ARCH_X86_64", "SCMP_ARCH_X86", "SCMP_ARCH_X32"],
    "aarch64": ["SCMP_ARCH_AARCH64", "SCMP_ARCH_ARM"],
}


def profile(capabilities: Collection[str], architecture: str) -> dict[str, Any]:
    """Return the profile for a container with these capabilities. The result is shared, so do not modify it."""
    return _profile(frozenset(capabilities), architecture)


@lru_cache(maxsize=32)
def _profile(capabilities: frozenset[str], architecture: str) -> dict[str, Any]:
    allowed = set(ORDINARY | OF_ARCHITECTURE.get(architecture, frozenset()))
    for capability, names in WITH_CAPABILITY.items():
        if capability in capabilities:
            allowed |= names
    known = NEVER.union(*WITH_CAPABILITY.values())
    calls = [
        _rule("SCMP_ACT_ALLOW", allowed),
        # A filter cannot read clone3's flags, which are behind a pointer. Without a rule, clone3 fails with ENOSYS, and
        # libraries fall back to clone.
        _rule("SCMP_ACT_ERRNO", known - allowed - {"clone", "clone3"}),
        *_family_rules("socket", {*range(_LAST_FAMILY + 1)} - {*DENIED_FAMILIES.values()}),
        *_family_rules("socketpair", _FAMILIES_WITH_PAIRS),
        *(_rule("SCMP_ACT_ALLOW", ["personality"], _argument("EQ", one)) for one in _PERSONALITIES),
    ]
    if _ADMIN not in capabilities:
        calls.append(_rule("SCMP_ACT_ALLOW", ["clone"], _argument("MASKED_EQ", _NEW_NAMESPACES, 0)))
        for flag in _flags(_NEW_NAMESPACES):
            calls.append(_rule("SCMP_ACT_ERRNO", ["clone"], _argument("MASKED_EQ", flag, flag)))
    result: dict[str, Any] = {"defaultAction": "SCMP_ACT_ERRNO", "defaultErrnoRet": _ENOSYS, "syscalls": calls}
    if architecture in _ARCHITECTURES:
        result["architectures"] = _ARCHITECTURES[architecture]
    return result


def _family_rules(call: str, allowed: Collection[int]) -> Iterator[dict[str, Any]]:
    """Allow a call for these socket families, and deny it for all others."""
    for family in range(max(allowed) + 1):
        yield _rule("SCMP_ACT_ALLOW" if family in allowed else "SCMP_ACT_ERRNO", [call], _argument("EQ", family))
    yield _rule("SCMP_ACT_ERRNO", [call], _argument("GT", max(allowed)))


def _rule(action: str, names: Collection[str], *arguments: dict[str, Any]) -> dict[str, Any]:
    rule: dict[str, Any] = {"names": sorted(names), "action": action, "args": list(arguments)}
    return rule if action == "SCMP_ACT_ALLOW" else rule | {"errnoRet": _EPERM}


def _argument(operator: str, value: int, masked: int | None = None) -> dict[str, Any]:
    """A condition on a call's first argument. With `masked`, `value` is the mask."""
    result = {"index": 0, "value": value, "op": f"SCMP_CMP_{operator}"}
    return result if masked is None else result | {"valueTwo": masked}


def _flags(mask: int) -> list[int]:
    return [1 << bit for bit in range(mask.bit_length()) if mask >> bit & 1]
