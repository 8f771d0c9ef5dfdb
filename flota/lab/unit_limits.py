"""Gives a lab's node the resource limits and the umask that systemd gives the daemon (systemd.exec(5))."""

import os
import re
import resource
from pathlib import Path

_UNIT = Path(__file__).parents[1] / "admin/machine/flota.service"
_DEFAULT_UMASK = "0022"


def apply() -> None:
    """Apply the limits and umask to this process. Each limit is capped at the host's maximum. Raises OSError."""
    settings = dict(re.findall(r"^(UMask|Limit[A-Z]+)=(\S+)$", _UNIT.read_text(), re.MULTILINE))
    os.umask(int(settings.pop("UMask", _DEFAULT_UMASK), 8))
    for name, value in settings.items():
        kind = getattr(resource, name.replace("Limit", "RLIMIT_"))
        # A value is SOFT:HARD, or one number for both.
        limits = [resource.RLIM_INFINITY if part == "infinity" else int(part) for part in value.split(":")]
        try:
            resource.setrlimit(kind, (limits[0], limits[-1]))
        except ValueError:
            _, allowed = resource.getrlimit(kind)
            resource.setrlimit(kind, (limits[0] if 0 <= limits[0] < allowed else allowed, allowed))
