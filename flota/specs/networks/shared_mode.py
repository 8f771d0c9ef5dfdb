"""Compose's `network_mode: service:NAME` and `container:NAME`. Tasks cannot share a network namespace."""

# The label of a service whose Compose file has such a mode. Its value is the mode.
LABEL = "flota.stack.network-mode"
REMEDY = "run both programs in one service, or remove network_mode and reach the other by its name"


def is_shared(mode: str) -> bool:
    return mode.startswith(("service:", "container:"))


def consequence(mode: str) -> str:
    """Return the message that explains how flota's handling of `mode` differs from Compose."""
    return f"network_mode: {mode} is not supported: a task has its own network, which bypasses {mode.partition(':')[2]}"
