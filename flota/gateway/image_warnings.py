"""Warnings about images that a client has resolved: /distribution has no field for them, a service's answer has."""

from collections import OrderedDict

_KEPT = 256


class ImageWarnings:
    """The last warning for each of the recently resolved digests."""

    def __init__(self) -> None:
        self._by_digest: OrderedDict[str, str] = OrderedDict()

    def note(self, digest: str, warning: str) -> None:
        """Replace the warning of a digest; empty = it has none."""
        self._by_digest.pop(digest, None)
        if warning:
            self._by_digest[digest] = warning
        if len(self._by_digest) > _KEPT:
            self._by_digest.popitem(last=False)

    def take(self, image: str) -> list[str]:
        """The warning for NAME@DIGEST, once."""
        warning = self._by_digest.pop(image.partition("@")[2], "")
        return [warning] if warning else []
