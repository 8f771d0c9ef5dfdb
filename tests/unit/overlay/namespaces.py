"""Network namespaces for unit tests. They use no code of flota to enter one, so that no bug can reach this machine."""

import ctypes
import json
import os
import re
import socket
import subprocess
import threading
from collections import Counter
from contextlib import ExitStack, contextmanager
from contextvars import ContextVar
from pathlib import Path

from flota.overlay.kernel import libnftables, nf_tables
from flota.overlay.kernel.netlink import RouteSocket

# Seconds of real time for which a test waits for the kernel.
TIMEOUT = 15
# The descriptor of the namespace that the running code belongs in.
CURRENT = ContextVar("namespace", default=None)
_CLONE_FS, _CLONE_NEWNS, _CLONE_NEWNET = 0x200, 0x20000, 0x40000000
_MS_REC, _MS_SLAVE = 0x4000, 0x80000
_libc = ctypes.CDLL(None, use_errno=True)


def _check(result):
    if result:
        raise OSError(ctypes.get_errno(), os.strerror(ctypes.get_errno()))


def enter(descriptor):
    _check(_libc.setns(descriptor, 0))


def _open(stack, path):
    descriptor = os.open(path, os.O_RDONLY)
    stack.callback(os.close, descriptor)
    return descriptor


@contextmanager
def isolated():
    """Give this thread an empty network and a private /run, whose mounts end with the block."""
    assert threading.current_thread() is threading.main_thread(), "flota takes the main thread's namespace as its own"
    with ExitStack() as stack:
        stack.callback(os.fchdir, _open(stack, "."))
        stack.callback(os.chroot, ".")
        stack.callback(os.fchdir, _open(stack, "/"))
        for kind in ("net", "mnt"):
            stack.callback(enter, _open(stack, f"/proc/self/ns/{kind}"))
        # A thread that shares its root directory with others cannot change its mount namespace.
        stack.callback(_libc.unshare, _CLONE_FS)
        _check(_libc.unshare(_CLONE_NEWNET | _CLONE_NEWNS))
        _check(_libc.mount(None, b"/", None, _MS_REC | _MS_SLAVE, None))
        _check(_libc.mount(b"tmpfs", b"/run", b"tmpfs", 0, None))
        try:
            yield
        finally:
            for user in ("nf_tables", "libnftables"):
                nf_tables.closer(user).shutdown()
            nf_tables.closer.cache_clear()


def create(stack):
    """Return the path of a new network namespace, which lives as long as `stack`."""
    with ExitStack() as back:
        back.callback(enter, _open(back, "/proc/self/ns/net"))
        _check(_libc.unshare(_CLONE_NEWNET))
        return f"/proc/{os.getpid()}/fd/{_open(stack, '/proc/self/ns/net')}"


class Namespace:
    """`stack` closes the sockets."""

    def __init__(self, path, stack):
        self.path, self._stack = Path(path), stack

    @contextmanager
    def entered(self):
        with ExitStack() as stack:
            stack.callback(enter, _open(stack, "/proc/self/ns/net"))
            enter(_open(stack, self.path))
            yield

    def ip(self, commands, *options):
        """Run commands of ip(8), separated by semicolons."""
        with self.entered():
            script = commands.replace(";", "\n")
            return subprocess.check_output(["ip", *options, "-batch", "-"], input=script, text=True)

    def nft(self, commands):
        with self.entered():
            return libnftables.load(commands)

    def sysctl(self, name, value=None):
        with self.entered():
            file = Path("/proc/sys/net", name.replace(".", "/"))
            if value is not None:
                file.write_text(str(value))
            return file.read_text().strip()

    def socket(self, *arguments):
        with self.entered():
            opened = self._stack.enter_context(socket.socket(*arguments))
        opened.settimeout(TIMEOUT)
        return opened

    def links(self):
        with self.entered(), RouteSocket() as kernel:
            return kernel.interfaces()

    def addresses(self, link):
        with self.entered(), RouteSocket() as kernel:
            return {address for address in kernel.addresses(kernel.link(link)) if not address.startswith("fe80")}

    def routes(self):
        """The gateway, or else the interface, of each IPv4 route."""
        return {route["dst"]: route.get("gateway", route["dev"]) for route in json.loads(self.ip("route", "-json"))}

    def snapshot(self):
        """The configuration, without what the kernel chooses by itself or changes with traffic."""
        listings = self.ip("address; route show table all; rule; neighbour show nud permanent", "-json")
        links, *tables = map(json.loads, (listings + self.ip("rule", "-6", "-json")).splitlines())
        facts = [{**row, "flags": ""} for table in tables for row in table if row.get("table") != "local"]
        for link in (link for link in links if "UP" in link["flags"]):
            facts.append((link["ifname"], link["mtu"], link.get("master")))
            facts += [(link["ifname"], address["local"], address["prefixlen"]) for address in link["addr_info"]]
        with self.entered(), RouteSocket() as kernel:
            entries = kernel.neighbours(socket.AF_BRIDGE)
        facts += [entry.attributes for entry in entries if "NDA_DST" in entry.attributes]
        facts += [(name, self.sysctl(name)) for name in ("ipv4.ip_forward", "ipv6.conf.all.forwarding")]
        with self.entered():
            facts += [(file, file.read_text()) for file in Path("/proc/sys/net/ipv4/conf").glob("lan0/forwarding")]
        # Tables and elements are listed in no fixed order.
        words = re.findall(r"[^\s,]+", self.nft("list ruleset"))
        return Counter(fact for fact in map(str, facts) if "fe80" not in fact) + Counter(words)
