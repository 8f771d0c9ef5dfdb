"""The overlay's exceptions, with messages for users.

Kernel errors, which the caller cannot influence, have no specific classes. They become `KernelRefused`, with the
kernel's own message.
"""


class OverlayError(Exception):
    """Base of everything `flota.overlay` raises."""


class UnknownNetwork(OverlayError):
    """A task uses a network that this node has not received yet. Retry after `apply`."""

    def __init__(self, network_id: str) -> None:
        super().__init__(f"network {network_id} is not known on this node")
        self.network_id = network_id


class NotAttached(OverlayError):
    """A task's networks cannot be changed, because the task has no namespace on this node."""

    def __init__(self, task_id: str) -> None:
        super().__init__(f"task {task_id} is not attached to networks of this node")


class BadAddress(OverlayError):
    """An address in an attachment, a network or the configuration cannot be used."""

    def __init__(self, field: str, value: str, allowed: str) -> None:
        super().__init__(f"{field}: {value!r} is not {allowed}")


class NoSuchDevice(OverlayError):
    """A task is on a macvlan or ipvlan network, and the node lacks the network's parent device."""

    def __init__(self, device: str, network: str) -> None:
        super().__init__(f"this node has no network device {device}, through which network {network} reaches the LAN")


class KernelRefused(OverlayError):
    """The kernel refused a change; `.errno` says why."""

    def __init__(self, what: str, errno: int, reason: str) -> None:
        super().__init__(f"{what}: {reason}")
        self.errno = errno


class PortTaken(OverlayError):
    """A task's host-mode port is unavailable on this node."""

    def __init__(self, port: int, reason: str) -> None:
        super().__init__(f"published port {port} in host mode cannot be used: {reason}")
        self.port = port


class EncryptionUnavailable(OverlayError):
    """A task is on an encrypted network, and this machine cannot encrypt."""

    def __init__(self) -> None:
        super().__init__(
            "encrypted networks need WireGuard: install wireguard-tools, and wireguard-go if the kernel has none"
        )
