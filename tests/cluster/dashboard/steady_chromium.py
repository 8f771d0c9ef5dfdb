#!/usr/bin/env python3
"""Start Chromium with netlink sockets blocked.

With netlink, Chromium drops all connections and navigations whenever another lab adds an interface to this machine.
"""

import ctypes
import errno
import os
import socket
import sys

# From seccomp.h.
_ALLOW, _ERRNO, _EQUAL = 0x7FFF0000, 0x00050000, 4


class _Comparison(ctypes.Structure):
    _fields_ = (("argument", ctypes.c_uint), ("how", ctypes.c_int), ("a", ctypes.c_uint64), ("b", ctypes.c_uint64))


def main() -> None:
    seccomp = ctypes.CDLL("libseccomp.so.2")
    seccomp.seccomp_init.restype = ctypes.c_void_p
    rules = ctypes.c_void_p(seccomp.seccomp_init(_ALLOW))
    call, netlink = seccomp.seccomp_syscall_resolve_name(b"socket"), _Comparison(0, _EQUAL, socket.AF_NETLINK)
    failed = seccomp.seccomp_rule_add_array(rules, _ERRNO | errno.EAFNOSUPPORT, call, 1, ctypes.byref(netlink))
    if failed or seccomp.seccomp_load(rules):
        sys.exit("cannot load the seccomp filter")
    os.execvp("chromium-headless-shell", ["chromium-headless-shell", *sys.argv[1:]])


if __name__ == "__main__":
    main()
