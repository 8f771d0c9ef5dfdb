"""Secrets that the managers create themselves, such as certificates. Unlike a user's, their data can be updated."""

import copy
import itertools
from collections.abc import Mapping

from flota.manager.operations.in_use import is_unused
from flota.manager.operations.operation import Operation
from flota.manager.store import Transaction
from flota.specs.ids import new_id
from flota.v1.objects_pb2 import Secret


def create(tx: Transaction, op: Operation, name: str, content: bytes, labels: Mapping[str, str]) -> None:
    """Create a secret called NAME, or NAME_2 if NAME is taken, so that a user's secret is never overwritten."""
    names = itertools.chain([name], (f"{name}_{number}" for number in itertools.count(2)))
    secret = Secret(id=new_id())
    secret.spec.annotations.name = next(one for one in names if tx.secrets.by_name(one) is None)
    secret.spec.annotations.labels.update(labels)
    secret.spec.data = content
    op.record("CreateSecret", secret.spec.annotations.name)
    tx.create(secret)


def update(tx: Transaction, op: Operation, stored: Secret, content: bytes, labels: Mapping[str, str]) -> None:
    """Set the secret's content and add the labels. Writes nothing if neither changes."""
    changed = copy.deepcopy(stored)
    changed.spec.annotations.labels.update(labels)
    changed.spec.data = content
    if changed != stored:
        op.record("UpdateSecret", stored.spec.annotations.name)
        tx.update(changed)


def remove_if_unused(tx: Transaction, op: Operation, id: str) -> None:
    """Remove the secret, unless it is already removed, or a service mounts it or is about to mount it."""
    stored = tx.secrets.get(id)
    if stored is not None and is_unused(tx, stored, op.claims):
        op.record("RemoveSecret", stored.spec.annotations.name)
        tx.remove(stored)
