"""Warnings about images that a client has resolved, for the answer to its next change of a service.

/distribution has no field for a warning, and Docker's client does not print why it failed.
"""

from collections import OrderedDict

_KEPT = 256


class ImageWarnings:
    """The last warning for each recently resolved digest, and for each name that could not be resolved."""

    def __init__(self) -> None:
        self._warnings: OrderedDict[str, str] = OrderedDict()

    def note(self, key: str, warning: str) -> None:
        """Replace the warning of a digest or name; empty = it has none."""
        self._warnings.pop(key, None)
        if warning:
            self._warnings[key] = warning
        if len(self._warnings) > _KEPT:
            self._warnings.popitem(last=False)

    def take(self, image: str) -> list[str]:
        """The warning for a service's image, once."""
        warning = self._warnings.pop(image.rpartition("@")[2], "")
        return [warning] if warning else []
