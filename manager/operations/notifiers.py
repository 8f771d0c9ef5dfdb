"""Create and remove notifiers, inside a transaction. They are for admins: they tell of all stacks, from a manager."""

import itertools
import re
from collections.abc import Callable, Sequence

from flota.manager.access.owners import owner_of
from flota.manager.access.permissions import is_admin, needs_role
from flota.manager.operations.operation import Operation
from flota.manager.store import Transaction
from flota.rpc.errors import AlreadyExists, FailedPrecondition, InvalidArgument, NotFound, PermissionDenied
from flota.specs.errors import did_you_mean
from flota.specs.notifications import TOPICS
from flota.v1 import features
from flota.v1.front_door import NOTIFIER, PURPOSE
from flota.v1.notifications_pb2 import Notifier
from flota.v1.objects_pb2 import Secret

MAX_NOTIFIERS, MAX_URL = 32, 8192
_NAME = re.compile(r"[a-zA-Z0-9][a-zA-Z0-9_.-]{0,39}")
_SCHEME = re.compile(r"([a-zA-Z0-9]{1,30})://")


def check_request(name: str, url: str, topics: Sequence[str]) -> str:
    """All but what only Apprise can judge; returns the URL's scheme. No error shows the URL. Raises InvalidArgument."""
    if name and not _NAME.fullmatch(name):
        raise InvalidArgument.of("notifier name", name[:50], "up to 40 letters, digits, '_', '.' and '-' are allowed")
    for topic in topics:
        if topic not in TOPICS:
            allowed = f"allowed are {', '.join(TOPICS)}{did_you_mean(topic[:50], TOPICS)}"
            raise InvalidArgument.of("topic", topic[:50], allowed)
    if len(url) > MAX_URL:
        raise InvalidArgument.of("length of the URL", len(url), f"at most {MAX_URL} characters are allowed")
    if (scheme := _SCHEME.match(url)) is None:
        raise InvalidArgument("invalid URL: it must begin with a scheme, such as slack://, mailtos:// or jsons://")
    return scheme[1].lower()


def create_notifier(tx: Transaction, op: Operation, id: str, name: str, url: str, topics: Sequence[str]) -> Notifier:
    """If `id` exists, this is a retry. Raises InvalidArgument, PermissionDenied, AlreadyExists, FailedPrecondition."""
    if (existing := tx.notifiers.get(id)) is not None:
        return existing
    scheme = check_request(name, url, topics)
    name = name or _free(scheme, tx.notifiers.by_name)
    op.record("CreateNotifier", name)
    _check_admin(tx, op)
    tx.check_feature(features.NOTIFIERS)
    op.serialize()
    if tx.notifiers.by_name(name) is not None:
        raise AlreadyExists(f"notifier name {name!r} is taken")
    if len(tx.notifiers) >= MAX_NOTIFIERS:
        raise FailedPrecondition(f"the swarm has {MAX_NOTIFIERS} notifiers, which is the most: remove one")
    for other in tx.notifiers:
        if (tx.secrets.get(other.secret_id) or Secret()).spec.data == url.encode():
            raise AlreadyExists(f"notifier {other.name} has this URL: remove it first, to change its topics")
    secret = Secret(id=op.new_id())
    secret.spec.annotations.name = _free(f"notify-{name}", tx.secrets.by_name)
    secret.spec.annotations.labels[PURPOSE] = NOTIFIER
    secret.spec.data = url.encode()
    notifier = Notifier(
        id=id, name=name, secret_id=secret.id, scheme=scheme, topics=dict.fromkeys(topics),
        owner=owner_of(op.caller_in(tx)),
    )  # fmt: skip
    tx.create(secret)
    tx.create(notifier)
    return notifier


def remove_notifier(tx: Transaction, op: Operation, name: str) -> None:
    """With its secret, unless an admin has given that to a service. Raises NotFound, PermissionDenied."""
    op.record("RemoveNotifier", name)
    _check_admin(tx, op)
    notifier = named(tx, name)
    tx.remove(notifier)
    secret = tx.secrets.get(notifier.secret_id)
    if secret is not None and not tx.services.by("secret", secret.id) and not op.claims.is_held(secret.id):
        tx.remove(secret)


def named(tx: Transaction, name: str) -> Notifier:
    """Raises NotFound."""
    if (notifier := tx.notifiers.by_name(name)) is None:
        raise NotFound(f"notifier {name} not found{did_you_mean(name[:50], [one.name for one in tx.notifiers])}")
    return notifier


def url_of(tx: Transaction, op: Operation, notifier: Notifier) -> str:
    """Raises PermissionDenied: a user who has left gets no news of the swarm."""
    _check_admin(tx, op)
    if (secret := tx.secrets.get(notifier.secret_id)) is None:
        raise PermissionDenied(f"the secret of notifier {notifier.name} is gone: add it again")
    return secret.spec.data.decode()


def change_state(tx: Transaction, id: str, change: Callable[[Notifier], Notifier]) -> None:
    """Alerts, outbox and the results of deliveries. They are kept also while its owner has no rights, to show that."""
    if (stored := tx.notifiers.get(id)) is not None and (changed := change(stored)) != stored:
        tx.update(changed)


def check_secret_unused(tx: Transaction, secret_id: str) -> None:
    """Raises FailedPrecondition."""
    for notifier in tx.notifiers:
        if notifier.secret_id == secret_id:
            raise FailedPrecondition(
                f"the secret holds a notifier's URL; to remove both: flota notify rm {notifier.name}"
            )


def _check_admin(tx: Transaction, op: Operation) -> None:
    if not is_admin(caller := op.caller_in(tx)):
        raise needs_role(caller, "a notifier")


def _free(name: str, holder: Callable[[str], object]) -> str:
    names = itertools.chain([name], (f"{name}-{number}" for number in itertools.count(2)))
    return next(one for one in names if holder(one) is None)
