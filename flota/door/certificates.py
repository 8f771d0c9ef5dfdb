"""Which certificates HAProxy gets, and for which hosts. Pure."""

from collections.abc import Collection, Mapping
from functools import lru_cache

from flota.rpc.auth.x509_facts import dns_names


def usable(certificates: Mapping[str, bytes]) -> dict[str, bytes]:
    """Those to load, by their secrets' ids."""
    return {id: pem for id, pem in certificates.items() if names_of(pem)}


@lru_cache(maxsize=4096)
def names_of(pem: bytes) -> tuple[str, ...]:
    """Names a certificate is for; none if it cannot be read."""
    try:
        return tuple(dns_names(pem))
    except ValueError:
        return ()


def is_covered(host: str, names: Collection[str]) -> bool:
    """Whether there is a certificate for `host`."""
    return bool(host) and (host in names or f"*.{host.partition('.')[2]}" in names)
