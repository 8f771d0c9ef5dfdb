"""A pool of network namespaces for future tasks, created while the node is idle. Each takes a millisecond to create.

Spare namespaces are held only by file descriptors, so none is left behind when this process exits. Each takes about 0.1
MiB of kernel memory. Blocking: call it on the overlay's kernel thread.

The node counts as idle when no task has started for a second, and keeps up to eight namespaces.
"""

import os
from collections.abc import Iterator
from contextlib import contextmanager

from flota.base.files.descriptors import Closing
from flota.overlay.kernel import namespaces
from flota.overlay.kernel.links import link_up
from flota.overlay.kernel.netlink import RouteSocket

_MAX_SPARES = 8


class SpareNamespaces:
    """The pool of spare namespaces. `home` is the node's namespace. Call `close` at the end."""

    def __init__(self, home: int) -> None:
        self._home = home
        self._ready: list[int] = []

    def add(self) -> bool:
        """Create one spare namespace. Returns False if the pool is full. Raises OSError, KernelRefused."""
        if len(self._ready) >= _MAX_SPARES:
            return False
        with namespaces.unnamed(self._home):
            equip()
            self._ready.append(namespaces.current())
        return True

    @contextmanager
    def taken(self) -> Iterator[int | None]:
        """Take a spare namespace, and yield its descriptor for the block. Yields None if the pool is empty."""
        if not self._ready:
            yield None
            return
        with Closing(self._ready.pop()) as descriptor:
            yield descriptor

    def close(self) -> None:
        """Release all spare namespaces."""
        while self._ready:
            os.close(self._ready.pop())


def equip() -> None:
    """Apply the settings that every task needs to the calling thread's namespace."""
    namespaces.set_sysctl("ipv6.conf.default.accept_dad", "0")
    namespaces.set_sysctl("ipv6.conf.default.accept_ra", "0")
    # As in Docker, a task inherits the machine's forwarding, which firewall/router.py enables only per interface.
    if namespaces.sysctl("ipv4.conf.default.forwarding") == "1":
        namespaces.set_sysctl("ipv4.ip_forward", "1")
    # There is one route to each address, and no router that would send redirects.
    for which in ("all", "default"):
        namespaces.set_sysctl(f"ipv4.conf.{which}.accept_redirects", "0")
        namespaces.set_sysctl(f"ipv6.conf.{which}.accept_redirects", "0")
    # As in Docker, unprivileged users in a container may bind low ports and ping.
    namespaces.set_sysctl("ipv4.ip_unprivileged_port_start", "0")
    namespaces.set_sysctl("ipv4.ping_group_range", "0 2147483647")
    with RouteSocket() as routes:
        routes.send([link_up(1, "lo")])
