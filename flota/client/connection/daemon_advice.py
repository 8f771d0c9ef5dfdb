"""The next step when this machine's daemon cannot be reached. It depends on how flota was installed.

Sessions import this at once, because an upgrade deletes the files of a running command. So it avoids the slow pathlib.
"""

import os
import sys

from flota.client.connection.addresses import DEFAULT_HOST
from flota.specs.messages.command_lines import shell_words

# The unit of `flota setup`, and that of the Debian package.
_UNITS = ("etc/systemd/system/flota.service", "usr/lib/systemd/system/flota.service")


def own_program(prefix: str = sys.prefix) -> str:
    """Return the command that runs this flota, also with sudo, which ignores the user's PATH."""
    launcher = f"{os.path.dirname(prefix)}/tools/flota"
    return shell_words(launcher if os.path.isfile(launcher) else f"{prefix}/bin/flota")  # noqa: TID251


def how_to_start(host: str, root: str = "") -> str:
    """Return the step that gets a daemon to listen at `host`."""
    if sys.platform != "linux":
        return "create a swarm on Linux machines: flota node add --init USER@HOST"
    if host != DEFAULT_HOST or not os.path.exists(f"{root}/run/systemd/system"):  # noqa: TID251
        return "start it as root: flota daemon"
    if any(os.path.exists(f"{root}/{unit}") for unit in _UNITS):  # noqa: TID251 - no stored data depends on it
        return "start it: sudo systemctl start flota"
    return f"make this machine a swarm: {own_program()} setup --init"


def how_to_get_access(root: str = "") -> str:
    """Return the step for a user who may not open the daemon's socket."""
    program = "flota" if os.path.exists(f"{root}/usr/bin/flota") else own_program()  # noqa: TID251
    return f"Use sudo {program}, or log in again if you were just added to the group flota"
