"""Compiles the profiles of seccomp.py to BPF with libseccomp, the library that crun uses (seccomp_rule_add(3)).

crun generates a linear filter. When a process loads a filter, the kernel runs it for every system call number, which
then takes milliseconds of each container start and health check. This module asks for a binary tree, as runc does.
"""

import ctypes
import os
from typing import Any

from flota.base import linux_calls

_ALLOW, _ERRNO = 0x7FFF0000, 0x00050000  # SCMP_ACT_…
_OPERATORS = {"SCMP_CMP_LT": 2, "SCMP_CMP_EQ": 4, "SCMP_CMP_GT": 6, "SCMP_CMP_MASKED_EQ": 7}
_OPTIMIZE, _BINARY_TREE = 8, 2  # SCMP_FLTATR_CTL_OPTIMIZE
_UNKNOWN_CALL = -1  # __NR_SCMP_ERROR


class _Comparison(ctypes.Structure):
    """struct scmp_arg_cmp"""

    _fields_ = (("arg", ctypes.c_uint), ("op", ctypes.c_int), ("a", ctypes.c_uint64), ("b", ctypes.c_uint64))


def compile_profile(profile: dict[str, Any]) -> bytes:
    """Return the BPF program. Blocks. Raises OSError, also if the library is not installed."""
    # PyDLL keeps the GIL. Otherwise each of a thousand short calls would have to wait for it.
    library = ctypes.PyDLL("libseccomp.so.2")
    library.seccomp_init.restype = ctypes.c_void_p
    default = _action(profile["defaultAction"], profile["defaultErrnoRet"])
    context = ctypes.c_void_p(library.seccomp_init(default))
    try:
        _check(library.seccomp_attr_set(context, _OPTIMIZE, _BINARY_TREE))
        for name in profile.get("architectures", ()):
            architecture = library.seccomp_arch_resolve_name(name.removeprefix("SCMP_ARCH_").lower().encode())
            if architecture != library.seccomp_arch_native():
                _check(library.seccomp_arch_add(context, architecture))
        for rule in profile["syscalls"]:
            action = _action(rule["action"], rule.get("errnoRet", 0))
            comparisons = (_Comparison * len(rule["args"]))(*map(_comparison, rule["args"]))
            for name in rule["names"]:
                if (number := library.seccomp_syscall_resolve_name(name.encode())) != _UNKNOWN_CALL:
                    _check(library.seccomp_rule_add_array(context, action, number, len(comparisons), comparisons))
        with open(linux_calls.memfd_create("seccomp"), "rb", buffering=0) as file:
            _check(library.seccomp_export_bpf(context, file.fileno()))
            file.seek(0)
            return file.read()
    finally:
        library.seccomp_release(context)


def _action(name: str, error_number: int) -> int:
    return {"SCMP_ACT_ALLOW": _ALLOW, "SCMP_ACT_ERRNO": _ERRNO | error_number}[name]


def _comparison(argument: dict[str, Any]) -> _Comparison:
    return _Comparison(argument["index"], _OPERATORS[argument["op"]], argument["value"], argument.get("valueTwo", 0))


def _check(result: int) -> None:
    if result < 0:
        raise OSError(-result, f"libseccomp: {os.strerror(-result)}")
