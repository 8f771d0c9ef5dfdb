"""Network namespaces for the next tasks, made while the node is quiet: the kernel needs a millisecond for each.

They have no name, only a descriptor here, so none is left behind when this process ends. Each takes about 0.1 MiB of
the kernel's memory. Blocking: on the overlay's kernel thread.
"""

import os
from collections.abc import Iterator
from contextlib import contextmanager

from flota.overlay.kernel import namespaces
from flota.overlay.kernel.links import link_up
from flota.overlay.kernel.netlink import RouteSocket

_MAX_SPARES = 8


class SpareNamespaces:
    """`home` is the node's namespace. `add` some, `taken` one by one, `close` at the end."""

    def __init__(self, home: int) -> None:
        self._home = home
        self._ready: list[int] = []

    def add(self) -> bool:
        """Make one; False when there are enough. Raises OSError, KernelRefused."""
        if len(self._ready) >= _MAX_SPARES:
            return False
        with namespaces.unnamed(self._home):
            equip()
            self._ready.append(namespaces.current())
        return True

    @contextmanager
    def taken(self) -> Iterator[int | None]:
        """A descriptor of one, open for the body; None if there is none."""
        if not self._ready:
            yield None
            return
        descriptor = self._ready.pop()
        try:
            yield descriptor
        finally:
            os.close(descriptor)

    def close(self) -> None:
        """Let go of all."""
        while self._ready:
            os.close(self._ready.pop())


def equip() -> None:
    """Give the calling thread's namespace what every task's has."""
    namespaces.set_sysctl("ipv6.conf.default.accept_dad", "0")
    namespaces.set_sysctl("ipv6.conf.default.accept_ra", "0")
    # There is one route to each address, and no router that would send redirects.
    for which in ("all", "default"):
        namespaces.set_sysctl(f"ipv4.conf.{which}.accept_redirects", "0")
        namespaces.set_sysctl(f"ipv6.conf.{which}.accept_redirects", "0")
    # As Docker has it: a container's user may use low ports and ping.
    namespaces.set_sysctl("ipv4.ip_unprivileged_port_start", "0")
    namespaces.set_sysctl("ipv4.ping_group_range", "0 2147483647")
    with RouteSocket() as routes:
        routes.send([link_up(1, "lo")])
