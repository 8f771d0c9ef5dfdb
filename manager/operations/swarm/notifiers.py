"""Creates and removes notifiers inside a transaction. They belong to the swarm, and only admins manage them."""

import copy
import itertools
import re
from collections.abc import Callable, Sequence
from urllib.parse import urlsplit

from flota.manager.access.owners import caller_of, current_rights
from flota.manager.access.permissions import is_admin, needs_role
from flota.manager.operations.in_use import is_unused
from flota.manager.operations.operation import Operation
from flota.manager.store import Transaction
from flota.rpc.errors import AlreadyExists, FailedPrecondition, InvalidArgument, NotFound, PermissionDenied
from flota.specs.errors import did_you_mean
from flota.specs.messages.notifications import CHOICES, DEPLOYED, HEARTBEAT, PAGERS
from flota.specs.routing.reverse_proxy import NOTIFIER, PURPOSE
from flota.v1.notifications_pb2 import Notifier
from flota.v1.objects_pb2 import Secret

MAX_NOTIFIERS, MAX_URL = 32, 8192
_NAME = re.compile(r"[a-zA-Z0-9][a-zA-Z0-9_.-]{0,39}")
_SCHEME = re.compile(r"([a-zA-Z0-9]{1,30})://")


def check_request(name: str, url: str, topics: Sequence[str]) -> str:
    """Run the checks that need no Apprise, and return the URL's scheme.

    Raises InvalidArgument, never quoting the URL.
    """
    if name and not _NAME.fullmatch(name):
        raise InvalidArgument.of("notifier name", name[:50], "up to 40 letters, digits, '_', '.' and '-' are allowed")
    is_heartbeat = list(topics) == [HEARTBEAT]
    for topic in topics:
        if topic not in CHOICES and not is_heartbeat:
            allowed = f"allowed are {', '.join(CHOICES)}{did_you_mean(topic[:50], CHOICES)}"
            raise InvalidArgument.of("topic", topic[:50], allowed)
    if len(url) > MAX_URL:
        raise InvalidArgument.of("length of the URL", len(url), f"at most {MAX_URL} characters are allowed")
    if is_heartbeat:
        _check_heartbeat_url(url)
    if (scheme := _SCHEME.match(url)) is None:
        raise InvalidArgument("invalid URL: it must begin with a scheme, such as slack://, mailtos:// or jsons://")
    if DEPLOYED in topics and scheme[1].lower() in PAGERS:
        raise InvalidArgument.of("topic", DEPLOYED, f"{scheme[1]}:// opens incidents; send deploys to chat or mail")
    return scheme[1].lower()


def _check_heartbeat_url(url: str) -> None:
    try:
        parts = urlsplit(url)
        is_valid = parts.scheme in ("http", "https") and parts.hostname and parts.port != 0
    except ValueError:
        is_valid = False
    if not is_valid or not url.isprintable() or " " in url:
        raise InvalidArgument("invalid URL of a heartbeat: https://HOST[:PORT][/PATH] or http://… is needed")


def create_notifier(tx: Transaction, op: Operation, id: str, name: str, url: str, topics: Sequence[str]) -> Notifier:
    """If `id` exists, this is a retry. Raises InvalidArgument, PermissionDenied, AlreadyExists, FailedPrecondition."""
    if (existing := tx.notifiers.get(id)) is not None:
        return existing
    scheme = check_request(name, url, topics)
    name = name or _free(HEARTBEAT if HEARTBEAT in topics else scheme, tx.notifiers.by_name)
    op.record("CreateNotifier", name)
    _check_admin(tx, op)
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
        added_by=op.caller_in(tx).user,
    )  # fmt: skip
    tx.create(secret)
    tx.create(notifier)
    return notifier


def remove_notifier(tx: Transaction, op: Operation, name: str) -> None:
    """Remove a notifier, and its secret unless a service uses that. Raises NotFound, PermissionDenied."""
    op.record("RemoveNotifier", name)
    _check_admin(tx, op)
    notifier = named(tx, name)
    tx.remove(notifier)
    secret = tx.secrets.get(notifier.secret_id)
    if secret is not None and is_unused(tx, secret, op.claims):
        tx.remove(secret)


def named(tx: Transaction, name: str) -> Notifier:
    """Raises NotFound."""
    if (notifier := tx.notifiers.by_name(name)) is None:
        raise NotFound(f"notifier {name} not found{did_you_mean(name[:50], [one.name for one in tx.notifiers])}")
    return notifier


def former_admin(tx: Transaction, notifier: Notifier) -> str:
    """The user whose removal or demotion disabled the notifier under release 0.2.0, if any.

    Such a notifier stays disabled: an upgrade must not resume messages to a former user's URL.
    """
    try:
        return "" if is_admin(current_rights(tx, caller_of(notifier.owner))) else notifier.owner.user
    except PermissionDenied:
        return notifier.owner.user


def adopted(tx: Transaction, notifier: Notifier) -> Notifier:
    """Return the notifier without the owner that release 0.2.0 recorded, so that it outlives that user.

    A notifier that is already disabled (see `former_admin`) is returned unchanged.
    """
    if not notifier.owner.user or former_admin(tx, notifier):
        return notifier
    changed = copy.deepcopy(notifier)
    changed.added_by = notifier.owner.user
    changed.ClearField("owner")
    return changed


def url_of(tx: Transaction, notifier: Notifier) -> str:
    """Raises FailedPrecondition if the notifier must not send."""
    if user := former_admin(tx, notifier):
        raise FailedPrecondition(f"user {user}, who added it, was removed or is no admin: add it again")
    if (secret := tx.secrets.get(notifier.secret_id)) is None:
        raise FailedPrecondition(f"the secret of notifier {notifier.name} is gone: add it again")
    return secret.spec.data.decode()


def change_state(tx: Transaction, id: str, change: Callable[[Notifier], Notifier]) -> None:
    """Store a notifier's alerts, outbox and delivery results."""
    if (stored := tx.notifiers.get(id)) is not None and (changed := change(stored)) != stored:
        tx.update(changed)


def _check_admin(tx: Transaction, op: Operation) -> None:
    if not is_admin(caller := op.caller_in(tx)):
        raise needs_role(caller, "a notifier")


def _free(name: str, holder: Callable[[str], object]) -> str:
    names = itertools.chain([name], (f"{name}-{number}" for number in itertools.count(2)))
    return next(one for one in names if holder(one) is None)
