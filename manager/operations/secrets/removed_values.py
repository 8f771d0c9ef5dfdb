"""Remembers the values of a secret's removed versions, so that a deploy can recognize them in a file.

The digests are keyed with the root's private key, so they allow no guessing. A rotation of the root forgets them.
"""

import copy
import hmac
from collections.abc import Mapping

from flota.manager.store import Transaction
from flota.manager.store.versions import family_of
from flota.specs.versions import family, full_name, name_of
from flota.v1.objects_pb2 import Cluster, Secret
from flota.v1.specs_pb2 import SecretSpec

# A version leaves two digests: one of its value, and one of its value and its name.
_MAX_DIGESTS = 64


def remember(tx: Transaction, removed: Secret) -> None:
    """Record the value in the newest other version, if there is one. Call it before the removal."""
    versions = _versions(tx, removed)
    others = [version for version in versions if version.id != removed.id]
    if 0 < len(others) < len(versions):
        heir = copy.deepcopy(others[0])
        digests = [*removed.removed_values, *heir.removed_values, _digest(tx, removed)]
        digests.append(_digest_of_version(tx.cluster, full_name(removed), removed.spec))
        heir.removed_values[:] = digests[-_MAX_DIGESTS:]
        tx.update(heir)


def was_removed(tx: Transaction, secret: Secret) -> bool:
    """Whether a removed version of the secret had the same value."""
    digest = _digest(tx, secret)
    return any(digest in version.removed_values for version in _versions(tx, secret))


def had_content(cluster: Cluster | None, secrets: Mapping[str, Secret], removed: str, spec: SecretSpec) -> bool:
    """Whether `removed` names a former version of the secret that `spec` declares, which had the same content."""
    digest = _digest_of_version(cluster, removed, spec)
    return any(digest in version.removed_values for version in family(spec.annotations.name, secrets.values()))


def _versions(tx: Transaction, secret: Secret) -> list[Secret]:
    return [version for version in family_of(tx, "secret", name_of(secret)) if isinstance(version, Secret)]


def _digest(tx: Transaction, secret: Secret) -> bytes:
    return _keyed(tx.cluster, name_of(secret), secret.spec.data)


def _digest_of_version(cluster: Cluster | None, name: str, spec: SecretSpec) -> bytes:
    # No secret's name has a space, so this differs from every `_digest`.
    return _keyed(cluster, f"{name} {spec.template_driver}", spec.data)


def _keyed(cluster: Cluster | None, subject: str, data: bytes) -> bytes:
    return hmac.digest((cluster or Cluster()).root_ca.private_key, f"{subject}\0".encode() + data, "sha256")
