"""Serve an image store to other nodes."""

from collections import Counter

from tests.cluster.images.proxy import Proxy


def served(way: Proxy) -> Counter[str]:
    """The number of bytes served, for each blob."""
    found: Counter[str] = Counter()
    for one in way.sent:
        found[one.path.rpartition("/")[2]] += one.bytes
    return found
