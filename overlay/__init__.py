"""flota.overlay: container networking across nodes, with VXLAN, bridges, addresses and DNS names.

The worker's interface to this package is `Network` (network.py) and the `Sandbox` that it returns.
"""

from flota.overlay.errors import BadAddress, KernelRefused, NotAttached, OverlayError, UnknownNetwork
from flota.overlay.network import Network
from flota.overlay.tasks.container_config import Sandbox

__all__ = ["BadAddress", "KernelRefused", "Network", "NotAttached", "OverlayError", "Sandbox", "UnknownNetwork"]
