"""Create, relabel and remove secrets and configs, inside a transaction. A new content is a new object."""

from dataclasses import dataclass
from typing import Any, Generic, TypeVar

from flota.manager.controllers.acme.facts import read
from flota.manager.operations.in_use import check_unused
from flota.manager.operations.lookup import find
from flota.manager.operations.operation import Operation, check_version
from flota.manager.operations.routes import routed_with
from flota.manager.operations.rules import check_annotations, check_file_head, check_file_spec
from flota.manager.store import Reader, Transaction, View
from flota.rpc.errors import AlreadyExists, InvalidArgument
from flota.v1.front_door import CERTIFICATE, DNS, PURPOSE, USERS, is_user, users_of
from flota.v1.objects_pb2 import Config, Secret
from flota.v1.specs_pb2 import ConfigSpec, SecretSpec
from flota.v1.types_pb2 import Annotations, Version

M = TypeVar("M", Secret, Config)


@dataclass(frozen=True)
class Kind(Generic[M]):
    """What secrets and configs do not have in common."""

    word: str
    make: type[M]

    def table(self, store: Any) -> Reader[M]:
        """The objects of this kind in a store."""
        table: Reader[M] = getattr(store, f"{self.word}s")
        return table

    def view(self, tx: Transaction) -> View[M]:
        """The objects of this kind in a transaction."""
        view: View[M] = getattr(tx, f"{self.word}s")
        return view


SECRET = Kind("secret", Secret)
CONFIG = Kind("config", Config)


def create_file(
    tx: Transaction, op: Operation, kind: Kind[M], spec: SecretSpec | ConfigSpec, id: str = "", head_only: bool = False
) -> M:
    """A new secret or config. If `id` exists, this is a retry. `head_only`: a dry run that has no content to check.

    Raises InvalidArgument, PermissionDenied, AlreadyExists.
    """
    if id and (existing := kind.view(tx).get(id)) is not None:
        return existing
    name = spec.annotations.name
    op.record(f"Create{kind.word.title()}", name)
    (check_file_head if head_only else check_file_spec)(kind.word, spec)
    made = kind.make(id=id or op.new_id())
    made.spec.MergeFromString(spec.SerializeToString())
    if kind.word == SECRET.word and not head_only:
        _check_purpose(spec.annotations, spec.data)
    if (holder := kind.view(tx).by_name(name)) is not None:
        raise AlreadyExists(f"{kind.word} name {name!r} is taken by {kind.word} {holder.id}")
    tx.create(made)
    return made


def relabel_file(
    tx: Transaction,
    op: Operation,
    kind: Kind[M],
    reference: str,
    spec: SecretSpec | ConfigSpec,
    version: Version | None = None,
) -> M:
    """Replace the labels. Raises NotFound, PermissionDenied, OutOfSequence, InvalidArgument (anything else differs)."""
    stored: M = find(kind.view(tx), kind.word, reference)
    name = stored.spec.annotations.name
    op.record(f"Update{kind.word.title()}", name)
    check_version(f"{kind.word} {name}", version, stored.meta.version)
    if spec.annotations.name not in ("", name) or (spec.data and spec.data != stored.spec.data):
        raise InvalidArgument(f"{kind.word} {name}: only labels can change; a new content is a new {kind.word}")
    changed = kind.make()
    changed.CopyFrom(stored)
    annotations = changed.spec.annotations
    annotations.labels.clear()
    annotations.labels.update(spec.annotations.labels)
    check_annotations(annotations)
    if kind.word == SECRET.word and annotations.labels.get(PURPOSE) != stored.spec.annotations.labels.get(PURPOSE):
        _check_purpose(annotations, changed.spec.data)
    if changed != stored:
        tx.update(changed)
    return changed


def remove_file(tx: Transaction, op: Operation, kind: Kind[M], reference: str) -> None:
    """Remove one that no service uses. Raises NotFound, PermissionDenied, FailedPrecondition (names its users)."""
    found: M = find(kind.view(tx), kind.word, reference)
    name = found.spec.annotations.name
    op.record(f"Remove{kind.word.title()}", name)
    users = [*tx.services.by(kind.word, found.id), *routed_with(tx.services, kind.word, found)]
    check_unused(kind.word, name, found.id, users, op.claims)
    tx.remove(found)


def _check_purpose(annotations: Annotations, data: bytes) -> None:
    """What is for the front door goes to all nodes: it has to be what it says. Raises InvalidArgument."""
    purpose = annotations.labels.get(PURPOSE)
    if purpose is None:
        return
    if purpose not in (CERTIFICATE, USERS, DNS):
        allowed = f"allowed are {CERTIFICATE}, {USERS} and {DNS}"
        raise InvalidArgument.of(f"label {PURPOSE}", purpose, allowed)
    if purpose == CERTIFICATE:
        read(data)
    elif purpose == USERS:
        wrong = next((number for number, user in enumerate(users_of(data), 1) if not is_user(user)), 0)
        if wrong or not users_of(data):
            raise InvalidArgument(f"user {wrong or 1} of the list is not NAME:HASH, as `htpasswd -n NAME` writes it")
