"""Creates, relabels and removes secrets and configs, inside a transaction. Their data is immutable."""

import secrets
import string
from dataclasses import dataclass
from typing import Any

from flota.manager.access.fields import admin_fields
from flota.manager.access.permissions import (
    adopt,
    check_annotations_change,
    check_stack,
    is_admin,
    is_for_managers,
    needs_role,
    stack_of,
)
from flota.manager.access.suppliers import noting_variables, supplier_name
from flota.manager.access.webhooks import admit_webhook, check_webhook, is_webhook
from flota.manager.certificates.certificate_info import read
from flota.manager.certificates.dns_credentials import variables
from flota.manager.certificates.settings import read_binding
from flota.manager.operations.in_use import check_unused, uses_of
from flota.manager.operations.lookup import find
from flota.manager.operations.operation import Operation, check_version
from flota.manager.operations.rules import check_annotations, check_file_head, check_file_spec
from flota.manager.operations.secrets.removed_values import remember
from flota.manager.operations.secrets.removed_versions import note_removed_version
from flota.manager.store import Reader, Transaction, View
from flota.manager.store.versions import family_of, table_of
from flota.rpc.auth.callers import Caller
from flota.rpc.errors import AlreadyExists, FailedPrecondition, InvalidArgument
from flota.specs import features
from flota.specs.access.ownership import BACKUP_SECRET, HOOK_SERVICE
from flota.specs.errors import SpecError
from flota.specs.messages.diagnostics import diagnostic_of
from flota.specs.routing.definitions import read_file
from flota.specs.routing.reverse_proxy import (
    CERTIFICATE,
    DNS,
    EAB,
    LARGEST_PAGE,
    MIDDLEWARES,
    PAGE,
    PURPOSE,
    USERS,
    is_user,
    users_of,
)
from flota.specs.stacks.stack_records import RECORD
from flota.specs.versions import (
    File,
    kind_of,
    name_of,
)
from flota.stacks.hidden_values import HIDDEN_CONTENT
from flota.stacks.records import REVISION, TURN
from flota.v1.objects_pb2 import Config, Secret
from flota.v1.specs_pb2 import ConfigSpec, SecretSpec
from flota.v1.types_pb2 import Annotations, Version

# Characters that need no quoting in URLs, shells or SQL.
_GENERATED_CHARACTERS = string.ascii_letters + string.digits


@dataclass(frozen=True)
class Kind[M: (Secret, Config)]:
    """The differences between secrets and configs."""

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


def create_file[M: (Secret, Config)](
    tx: Transaction, op: Operation, kind: Kind[M], spec: SecretSpec | ConfigSpec, id: str = "", head_only: bool = False
) -> M:
    """Create a secret or config. If `id` already exists, the call is a retry and returns that object.

    `head_only` marks a dry run that has no content to validate. Raises InvalidArgument, PermissionDenied,
    AlreadyExists.
    """
    if id and (existing := kind.view(tx).get(id)) is not None:
        return existing
    name = spec.annotations.name
    op.record(f"Create{kind.word.title()}", name)
    (check_file_head if head_only else check_file_spec)(kind.word, spec)
    if isinstance(spec, ConfigSpec) and spec.data == HIDDEN_CONTENT:
        raise InvalidArgument(f"the content of config {name} is hidden: write it in place of {spec.data.decode()}")
    made = kind.make(id=id or op.new_id())
    made.spec.MergeFromString(spec.SerializeToString())
    _admit(tx, op.caller_in(tx), kind.word, made.spec, None)
    for feature in features.used_by(made.spec):
        tx.check_feature(feature)
    if isinstance(made, Secret) and made.spec.generate_length and not head_only:
        _generate(made.spec)
    if kind.word == SECRET.word and not head_only:
        _check_purpose(spec.annotations, made.spec.data)
    elif not head_only:
        _check_proxy_config(spec.annotations, spec.data)
    if (holder := kind.view(tx).by_name(name)) is not None:
        raise AlreadyExists.of(kind.word, name, holder.id)
    _check_family(tx, op.caller_in(tx), made)
    made.supplier = supplier_name(op.caller_in(tx))
    made.is_adopted = stack_of(made.spec.annotations) != stack_of(spec.annotations)
    with noting_variables(tx, op.caller_in(tx), made):
        tx.create(made)
    return made


def check_may_store(tx: Transaction, caller: Caller, spec: SecretSpec | ConfigSpec) -> None:
    """Raise PermissionDenied unless the caller may create this secret or config, or give it these labels."""
    obj = Secret(spec=spec) if isinstance(spec, SecretSpec) else Config(spec=spec)
    stored = table_of(tx, kind_of(obj)).by_name(spec.annotations.name)
    _admit(tx, caller, kind_of(obj), obj.spec, stored.spec.annotations if stored is not None else None)
    _check_family(tx, caller, obj)


def _generate(spec: SecretSpec) -> None:
    # Do not use the operation's random generator, which may be seeded.
    spec.data = "".join(secrets.choice(_GENERATED_CHARACTERS) for _ in range(spec.generate_length)).encode()
    spec.ClearField("generate_length")


def relabel_file[M: (Secret, Config)](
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
    caller = op.caller_in(tx)
    # Check permissions first. Otherwise the comparison below would let any caller test a guess of the secret.
    _check_owner(tx, caller, kind.word, stored.spec.annotations)
    check_version(f"{kind.word} {name}", version, stored.meta.version)
    if spec.annotations.name not in ("", name) or (spec.data and spec.data != stored.spec.data):
        raise InvalidArgument(f"{kind.word} {name}: only labels can change; a new content is a new {kind.word}")
    changed = kind.make()
    changed.CopyFrom(stored)
    annotations = changed.spec.annotations
    annotations.labels.clear()
    annotations.labels.update(spec.annotations.labels)
    check_annotations(annotations)
    _admit(tx, caller, kind.word, changed.spec, stored.spec.annotations)
    if kind.word == SECRET.word and annotations.labels.get(PURPOSE) != stored.spec.annotations.labels.get(PURPOSE):
        _check_purpose(annotations, changed.spec.data)
    if kind.word == CONFIG.word and annotations.labels.get(PURPOSE) != stored.spec.annotations.labels.get(PURPOSE):
        _check_proxy_config(annotations, changed.spec.data)
    if name_of(changed) != name_of(stored):
        _check_family(tx, caller, changed)
        changed.supplier = supplier_name(caller)
    if changed != stored:
        with noting_variables(tx, caller, stored, changed):
            tx.update(changed)
    return changed


def remove_file[M: (Secret, Config)](
    tx: Transaction, op: Operation, kind: Kind[M], reference: str, force: bool = False
) -> None:
    """Remove a secret or config. Raises NotFound, PermissionDenied, FailedPrecondition (names its users).

    One that is in use is removed only with `force`, and only if every use can be overridden (`Use.yields`).
    """
    found: M = find(kind.view(tx), kind.word, reference)
    name = found.spec.annotations.name
    op.record(f"Remove{kind.word.title()}", name)
    _check_owner(tx, op.caller_in(tx), kind.word, found.spec.annotations)
    check_unused(kind.word, name, found.id, uses_of(tx, found), op.claims, force=force)
    if isinstance(found, Secret):
        remember(tx, found)
    note_removed_version(tx, found)
    with noting_variables(tx, op.caller_in(tx), found):
        tx.remove(found)


def _check_owner(tx: Transaction, caller: Caller, word: str, annotations: Annotations) -> None:
    """Raise PermissionDenied unless the caller may change the stored object."""
    if word == CONFIG.word and is_webhook(annotations):
        check_webhook(tx, caller, annotations)
    else:
        check_stack(caller, stack_of(annotations), f"the {word} {annotations.name}")
    _check_not_for_managers(caller, word, annotations)


def _check_family(tx: Transaction, caller: Caller, obj: File) -> None:
    """Raise PermissionDenied if `obj` would become a version of an object that the caller may not change."""
    for newest in family_of(tx, kind_of(obj), name_of(obj))[:1]:
        _check_owner(tx, caller, kind_of(obj), newest.spec.annotations)


def _admit(
    tx: Transaction, caller: Caller, word: str, spec: SecretSpec | ConfigSpec, before: Annotations | None
) -> None:
    """Label the object with its stack or owner, and check that the caller may store it. Raises PermissionDenied."""
    annotations = spec.annotations
    _check_not_for_managers(caller, word, annotations)
    if word == CONFIG.word and annotations.labels.get(RECORD) in (TURN, REVISION):
        # A command before 0.12.0 that deploys a large stack itself takes its lock first. Nobody may write a revision,
        # because a rollback applies it with the rights of another user.
        raise FailedPrecondition(
            f"only the leader deploys a large stack and keeps its records ({RECORD}): "
            "upgrade the flota command to 0.12.0 or later; nothing was changed"
        )
    if not is_admin(caller):
        for field in admin_fields(spec):
            raise needs_role(caller, field)
    if word == CONFIG.word and is_webhook(annotations):
        admit_webhook(tx, caller, annotations)
        if not is_admin(caller) and annotations.name != f"{annotations.labels[HOOK_SERVICE]}.hook":
            raise needs_role(caller, "a webhook that is not named after its service")
    else:
        adopt(caller, word, annotations, before)
        check_annotations_change(tx, caller, word, annotations, before)


def _check_not_for_managers(caller: Caller, word: str, annotations: Annotations) -> None:
    if is_for_managers(annotations) and not is_admin(caller):
        label = BACKUP_SECRET if BACKUP_SECRET in annotations.labels else PURPOSE
        raise needs_role(caller, f"a {word} with the label {label}={annotations.labels[label]}")


def _check_proxy_config(annotations: Annotations, data: bytes) -> None:
    """Raise InvalidArgument for an error page or middleware file that the reverse proxy cannot use."""
    purpose = annotations.labels.get(PURPOSE)
    if purpose == PAGE and len(data) > LARGEST_PAGE:
        raise InvalidArgument.of("size of an error page", len(data), f"at most {LARGEST_PAGE} bytes are allowed")
    if purpose == MIDDLEWARES:
        try:
            read_file(data)
        except SpecError as error:
            raise InvalidArgument(diagnostic_of(error)) from None


def _check_purpose(annotations: Annotations, data: bytes) -> None:
    """Raise InvalidArgument unless the data of a reverse proxy secret has the format that its purpose label names.

    The label can cause the secret to be sent to all nodes.
    """
    purpose = annotations.labels.get(PURPOSE)
    if purpose is None:
        return
    if purpose not in (CERTIFICATE, USERS, DNS, EAB):
        allowed = f"allowed are {CERTIFICATE}, {USERS}, {DNS} and {EAB}"
        raise InvalidArgument.of(f"label {PURPOSE}", purpose, allowed)
    if purpose == CERTIFICATE:
        read(data)
    elif purpose == EAB:
        read_binding(data)
    elif purpose == DNS:
        variables(data)
    elif purpose == USERS:
        wrong = next((number for number, user in enumerate(users_of(data), 1) if not is_user(user)), 0)
        if wrong or not users_of(data):
            raise InvalidArgument(f"user {wrong or 1} of the list is not NAME:HASH, as `htpasswd -n NAME` writes it")
