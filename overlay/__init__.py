"""flota.overlay: container networking across nodes, with VXLAN, bridges, addresses and DNS names.

The worker's interface to this package is `Network` (network.py) and the `Sandbox` that it returns.
"""

from importlib import import_module
from typing import TYPE_CHECKING

from flota.overlay.errors import BadAddress, KernelRefused, NotAttached, OverlayError, UnknownNetwork

if TYPE_CHECKING:
    from flota.overlay.network import Network
    from flota.overlay.tasks.container_config import Sandbox

__all__ = ["BadAddress", "KernelRefused", "Network", "NotAttached", "OverlayError", "Sandbox", "UnknownNetwork"]


def __getattr__(name: str) -> object:
    # Imported on demand, because the standby DNS server must open its sockets at once.
    if name in __all__:
        return getattr(import_module("flota.overlay.network"), name)
    raise AttributeError(f"module {__name__!r} has no attribute {name!r}")
