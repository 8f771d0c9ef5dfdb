"""Remembers the values of a secret's removed versions, so that a deploy can warn when a file brings one back.

The digests are keyed with the root's private key, so they allow no guessing. A rotation of the root forgets them.
"""

import copy
import hmac

from flota.manager.store import Transaction
from flota.manager.store.versions import family_of
from flota.specs.versions import name_of
from flota.v1.objects_pb2 import Cluster, Secret

_MAX_REMEMBERED = 32


def remember(tx: Transaction, removed: Secret) -> None:
    """Record the value in the newest other version, if there is one. Call it before the removal."""
    versions = _versions(tx, removed)
    others = [version for version in versions if version.id != removed.id]
    if 0 < len(others) < len(versions):
        heir = copy.deepcopy(others[0])
        digests = [*removed.removed_values, *heir.removed_values, _digest(tx, removed)]
        heir.removed_values[:] = digests[-_MAX_REMEMBERED:]
        tx.update(heir)


def was_removed(tx: Transaction, secret: Secret) -> bool:
    """Whether a removed version of the secret had the same value."""
    digest = _digest(tx, secret)
    return any(digest in version.removed_values for version in _versions(tx, secret))


def _versions(tx: Transaction, secret: Secret) -> list[Secret]:
    return [version for version in family_of(tx, "secret", name_of(secret)) if isinstance(version, Secret)]


def _digest(tx: Transaction, secret: Secret) -> bytes:
    key = (tx.cluster or Cluster()).root_ca.private_key
    return hmac.digest(key, f"{name_of(secret)}\0".encode() + secret.spec.data, "sha256")
