"""Holds warnings from image resolution until the client next creates or updates a service with that image.

The response of /distribution has no field for warnings, and Docker's client does not print that endpoint's errors.
"""

from collections import OrderedDict

_KEPT = 256


class ImageWarnings:
    """The last warning for each recently resolved digest, and for each name that could not be resolved."""

    def __init__(self) -> None:
        self._warnings: OrderedDict[str, str] = OrderedDict()

    def note(self, key: str, warning: str) -> None:
        """Set the warning for a digest or name. An empty `warning` clears it."""
        self._warnings.pop(key, None)
        if warning:
            self._warnings[key] = warning
        if len(self._warnings) > _KEPT:
            self._warnings.popitem(last=False)

    def take(self, image: str) -> list[str]:
        """Return and remove the warning for a service's image."""
        warning = self._warnings.pop(image.rpartition("@")[2], "")
        return [warning] if warning else []
