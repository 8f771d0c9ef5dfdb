"""Selects the daemon or swarm for a command: flags first, then environment variables, then the current context.

Imports only `os`, because shell completion depends on this module.
"""

import os

# The same as flota.rpc.channels.DEFAULT_HOST; importing that would import gRPC.
DEFAULT_HOST = "unix:///run/flota/flota.sock"
# The context that always exists: this machine's daemon.
DEFAULT_CONTEXT = "default"


def home() -> str:
    return os.path.join(os.environ.get("XDG_CONFIG_HOME") or os.path.expanduser("~/.config"), "flota")


def current_file() -> str:
    """Return the file that names the current context.

    Lab nodes have a separate file: they share the user's home, but must not use the user's context for a real swarm.
    """
    return os.path.join(home(), "current-context-in-labs" if os.environ.get("FLOTA_IN_LAB") else "current-context")


def current_context() -> str:
    """Return the context most recently selected with `flota context use`."""
    try:
        with open(current_file(), "rb") as file:
            return file.read(256).decode(errors="replace").strip() or DEFAULT_CONTEXT
    except FileNotFoundError, NotADirectoryError, PermissionError:
        return DEFAULT_CONTEXT


def choose(host: str = "", context: str = "") -> tuple[str, str, str]:
    """Return (host, context, FLOTA_CREDENTIALS), without validation. At most one of host and context is set."""
    credentials = os.environ.get("FLOTA_CREDENTIALS", "").strip()
    if not context and (host := host or os.environ.get("FLOTA_HOST", "")):
        return host, "", credentials
    context = context or os.environ.get("FLOTA_CONTEXT", "")
    if not context and "FLOTA_CREDENTIALS" in os.environ:
        return "", "", credentials
    context = context or current_context()
    return (DEFAULT_HOST, "", "") if context == DEFAULT_CONTEXT else ("", context, "")
