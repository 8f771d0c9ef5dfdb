"""Changes the MTU of a network's interfaces while tasks use them. Blocking: call it on the overlay's kernel thread."""

from collections.abc import Iterable
from contextlib import suppress
from pathlib import Path

from flota.overlay.addresses import port_name, task_namespace
from flota.overlay.kernel import namespaces
from flota.overlay.kernel.links import link_mtu
from flota.overlay.kernel.netlink import RouteSocket


def set_mtu(routes: RouteSocket, mtu: int, task_ids: Iterable[str], run_directory: Path, home: int) -> None:
    """Set the MTU of a network's interfaces. `routes` is a socket in its namespace. Raises KernelRefused.

    The bridge is changed last, so that its MTU tells the next worker whether the change was completed.
    """
    links = routes.interfaces()
    for task_id in task_ids:
        if (port := links.get(port_name(task_id))) is None:
            continue
        with (
            suppress(FileNotFoundError),
            namespaces.entered(task_namespace(run_directory, task_id), home),
            RouteSocket() as inside,
        ):
            inside.send([link_mtu(port.peer, mtu)])
        routes.send([link_mtu(port.index, mtu)])
    routes.send(link_mtu(links[name].index, mtu) for name in ("vxlan0", "br0") if name in links)
