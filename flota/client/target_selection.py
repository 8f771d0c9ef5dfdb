"""Where a command goes: flags first, then variables, then the context in use.

Imports nothing but `os`, because the completion of names starts here.
"""

import os

# The same as flota.rpc.channels.DEFAULT_HOST; importing that would import gRPC.
DEFAULT_HOST = "unix:///run/flota/flota.sock"
# The context that always exists: this machine's daemon.
DEFAULT_CONTEXT = "default"


def home() -> str:
    return os.path.join(os.environ.get("XDG_CONFIG_HOME") or os.path.expanduser("~/.config"), "flota")


def current_file() -> str:
    """A lab's machines share the user's home, but must not follow the user's context to a real swarm."""
    return os.path.join(home(), "current-context-in-labs" if os.environ.get("FLOTA_IN_LAB") else "current-context")


def current_context() -> str:
    """The name that `flota context use` was given last."""
    try:
        with open(current_file(), "rb") as file:
            return file.read(256).decode(errors="replace").strip() or DEFAULT_CONTEXT
    except (FileNotFoundError, NotADirectoryError, PermissionError):
        return DEFAULT_CONTEXT


def choose(host: str = "", context: str = "") -> tuple[str, str, str]:
    """A host, or else a context, or else neither; and FLOTA_CREDENTIALS where it counts. Nothing is checked."""
    credentials = os.environ.get("FLOTA_CREDENTIALS", "").strip()
    if not context and (host := host or os.environ.get("FLOTA_HOST", "")):
        return host, "", credentials
    context = context or os.environ.get("FLOTA_CONTEXT", "")
    if not context and "FLOTA_CREDENTIALS" in os.environ:
        return "", "", credentials
    context = context or current_context()
    return (DEFAULT_HOST, "", "") if context == DEFAULT_CONTEXT else ("", context, "")
