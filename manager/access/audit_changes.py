"""The fields that a transaction changes, as the audit log shows them. Pure.

Numbers, flags, enums and durations are shown. Text can hold a credential, so it is shown only for the fields that are
listed here: a new field is hidden until somebody lists it.
"""

import re
from collections import Counter
from collections.abc import Iterable, Iterator, Mapping, Sequence
from itertools import zip_longest
from typing import Any

from google.protobuf.descriptor import FieldDescriptor
from google.protobuf.duration_pb2 import Duration
from google.protobuf.message import Message
from google.protobuf.timestamp_pb2 import Timestamp

from flota.manager.store.schema import word_of
from flota.manager.store.transaction import Write
from flota.specs.access.ownership import SHARED, STACK
from flota.v1.audit_pb2 import AuditChange

HIDDEN = "(hidden)"
# The last entry of a record whose changes do not all fit.
MORE = "…"
# The size limit for all changes in one record. Transactions that merge pages must fit in a Raft entry.
MAX_BYTES = 800
_MAX_TEXT = 160

# The audited fields of each object kind, in space-separated groups. Only the first group with a change is recorded.
_AUDITED: Mapping[str, Sequence[str]] = {
    "service": ("spec", "update_status.state update_status.paused_by_user"),
    "secret": ("spec",),
    "config": ("spec",),
    "node": ("spec",),
    "cluster": ("spec users root_ca.join_tokens unlock_key address_pools subnet_length",),
    "followed_stack": ("spec owner.user status.suspended",),
    "backup_target": ("url password_secret credentials_secret server_keys swarm",),
}
_PUBLIC_TEXT = """
Annotations.name User.name User.stacks Owner.user Cluster.address_pools ServiceSpec.quorum
ContainerSpec.image ContainerSpec.hostname ContainerSpec.dir ContainerSpec.user ContainerSpec.groups ContainerSpec.hosts
ContainerSpec.stop_signal ContainerSpec.capability_add ContainerSpec.capability_drop ContainerSpec.sysctls
ContainerSpec.apparmor ContainerSpec.userns ContainerSpec.pid ContainerSpec.ipc ContainerSpec.uts
Hook.image Hook.user Hook.dir
Mount.source Mount.target Mount.volume_subpath Mount.image_subpath Device.source Device.target Driver.name Ulimit.name
SecretReference.secret_name ConfigReference.config_name FileTarget.name FileTarget.uid FileTarget.gid
SecretReference.secret_id ConfigReference.config_id NetworkAttachmentConfig.target NetworkAttachmentConfig.aliases
Placement.constraints SpreadOver.descriptor Platform.os Platform.architecture PortConfig.host_address Dependency.service
HttpRoute.host HttpRoute.path HttpRoute.allowed HttpRoute.users_secret HttpRoute.error_page Router.name
Router.middlewares Schedule.cron Schedule.time_zone BackupPlan.path BackupPlan.to BackupPlan.schedule
ClusterSpec.allowed_registries ClusterSpec.insecure_registries ClusterSpec.floating_addresses
ClusterSpec.trusted_proxies ClusterSpec.internal_domains ClusterSpec.front_door_constraints DashboardConfig.route
RebootWindow.cron AcmeConfig.email AcmeConfig.eab_secret RequiredSignature.registry SignOnConfig.Group.name
SignOnConfig.Group.stacks AcmeConfig.dns_provider
FollowSpec.branch FollowSpec.paths FollowSpec.git_secret FollowSpec.age_secret FollowSpec.webhook_secret
FollowSpec.registry_secret FollowSpec.variables_secret BackupTarget.password_secret BackupTarget.credentials_secret
"""
PUBLIC_TEXT = frozenset(f"flota.v1.{name}" for name in _PUBLIC_TEXT.split())
# URL fields, which are shown without credentials and query.
URLS = frozenset(f"flota.v1.{name}" for name in ("FollowSpec.url", "BackupTarget.url", "ClusterSpec.registry_mirrors"))
_ENVIRONMENT, _LABELS = "flota.v1.ContainerSpec.env", "flota.v1.Annotations.labels"
_CREDENTIALS = (
    (re.compile(r"(?<!\S)((?>\S*?://))\S*@"), r"\1***@"),
    (re.compile(r"(://(?:(?!://)[^\s?])*+)\?[^\s']+"), r"\1?***"),
    (re.compile(r"'[^\s'/:]+:[^\s'/]*@(?!sha256:)"), "'***@"),
)


def changes_of(writes: Iterable[Write]) -> list[AuditChange]:
    """Return the changed fields of the updated objects, within MAX_BYTES.

    Changes are picked round-robin by field, so that a hundred new variables do not hide a new capability.
    """
    changes = [change for write in writes for change in _of_write(write)]
    seen: Counter[str] = Counter()
    turns = []
    for position, change in enumerate(changes):
        field = change.field.partition("[")[0]
        seen[field] += 1
        turns.append((seen[field], position))
    kept: list[int] = []
    room = MAX_BYTES
    for _, position in sorted(turns):
        if (room := room - changes[position].ByteSize()) < 0:
            return [*(changes[one] for one in sorted(kept)), AuditChange(field=MORE)]
        kept.append(position)
    return changes


def hide_credentials(error: str) -> str:
    """An error without the logins and queries of the URLs and image names that it quotes."""
    for pattern, replacement in _CREDENTIALS:
        error = pattern.sub(replacement, error)
    return error


def _of_write(write: Write) -> Iterator[AuditChange]:
    if write.old is None or write.new is None:
        return
    word, is_changed = word_of(write.new), False
    for group in _AUDITED.get(word, ()):
        for path in group.split():
            old: Any = write.old
            new: Any = write.new
            *parents, name = path.split(".")
            for parent in parents:
                old, new = getattr(old, parent), getattr(new, parent)
            # Show label values only for nodes. Other objects' labels may hold credentials, such as Traefik's password
            # hashes.
            differ = _Differ(shows_labels=word == "node")
            for field, before, after in differ.field(path, new.DESCRIPTOR.fields_by_name[name], old, new):
                is_changed = True
                yield AuditChange(field=_short(field.removeprefix("spec.")), old=_short(before), new=_short(after))
        if is_changed:
            return


class _Differ:
    """Yields the path, the old value and the new value of each difference. An empty value is an unset one."""

    def __init__(self, *, shows_labels: bool) -> None:
        self._shows_labels = shows_labels

    def field(self, path: str, field: FieldDescriptor, old: Message, new: Message) -> Iterator[tuple[str, str, str]]:
        before, after = getattr(old, field.name), getattr(new, field.name)
        if field.has_presence and old.HasField(field.name) != new.HasField(field.name):
            before, after = (before, None) if old.HasField(field.name) else (None, after)
        if before == after:
            return
        present = after if before is None else before
        if field.full_name == _ENVIRONMENT:
            yield from self._entries(path, field, _variables(before), _variables(after))
        elif isinstance(present, Mapping):
            yield from self._entries(path, field, before, after)
        elif field.message_type is not None and not isinstance(present, Message):
            yield from self._elements(path, field, before, after)
        else:
            yield from self._values(path, field, before, after)

    def _values(self, path: str, field: FieldDescriptor, old: Any, new: Any) -> Iterator[tuple[str, str, str]]:
        present = new if old is None else old
        if not isinstance(present, Message) or isinstance(present, Duration | Timestamp):
            yield path, _text(field, old), _text(field, new)
            return
        empty, is_told = type(present)(), False
        parts: Iterable[Any] = present.DESCRIPTOR.fields
        for part in parts:
            for difference in self.field(f"{path}.{part.name}", part, old or empty, new or empty):
                is_told = True
                yield difference
        if not is_told:
            # An empty message was added or removed, or the difference is in a field of a newer release.
            yield path, "" if old is None else "set", "" if new is None else "set"

    def _entries(
        self, path: str, field: FieldDescriptor, old: Mapping[Any, Any], new: Mapping[Any, Any]
    ) -> Iterator[tuple[str, str, str]]:
        keys = sorted(key for key in {*old, *new} if old.get(key) != new.get(key))
        for key in keys:
            if field.full_name == _LABELS and (self._shows_labels or key in (SHARED, STACK)):
                yield f"{path}[{key}]", old.get(key, ""), new.get(key, "")
            else:
                yield from self._values(f"{path}[{key}]", field, old.get(key), new.get(key))
        if not keys:
            yield f"{path} (order)", "", ""

    def _elements(
        self, path: str, field: FieldDescriptor, old: Sequence[Message], new: Sequence[Message]
    ) -> Iterator[tuple[str, str, str]]:
        """Compare two lists.

        Common elements are skipped, so that one removal does not show all later ones as changed.
        """
        pairs = list(zip_longest(_only_in(old, new), _only_in(new, old)))
        for gone, come in pairs:
            before, after = None if gone is None else old[gone], None if come is None else new[come]
            yield from self._values(f"{path}[{gone if come is None else come}]", field, before, after)
        if not pairs:
            yield f"{path} (order)", "", ""


def _only_in(elements: Sequence[Message], others: Sequence[Message]) -> list[int]:
    known = {one.SerializeToString(deterministic=True) for one in others}
    return [index for index, one in enumerate(elements) if one.SerializeToString(deterministic=True) not in known]


def _variables(entries: Iterable[str]) -> dict[str, str]:
    return {entry.partition("=")[0]: entry for entry in entries}


def _text(field: FieldDescriptor, value: Any) -> str:
    if value is None:
        return ""
    if isinstance(value, Duration | Timestamp):
        # Avoid ToJsonString, which rejects out-of-range values.
        return f"{value.seconds + value.nanos / 1e9:.15g}s" if isinstance(value, Duration) else str(value.seconds)
    if isinstance(value, bool):
        return str(value).lower()
    if isinstance(value, int) and field.enum_type is not None:
        known = field.enum_type.values_by_number.get(value)
        prefix = re.sub(r"(?<!^)(?=[A-Z])", "_", field.enum_type.name).upper()
        name = str(value) if known is None else known.name.removeprefix(f"{prefix}_").lower().replace("_", "-")
        return "" if name == "unspecified" else name
    if isinstance(value, int | float):
        return str(value)
    if not value:
        return ""
    if isinstance(value, str) and field.full_name in URLS:
        return _without_credentials(value)
    if field.full_name in PUBLIC_TEXT | URLS:
        return value if isinstance(value, str) else ", ".join(_text(field, one) for one in value)
    return HIDDEN


def _without_credentials(url: str) -> str:
    login, at, rest = url.rpartition("@")
    scheme = re.match(r"[a-z0-9+:]+://", login)
    return (f"{scheme[0] if scheme else ''}***@" if at else "") + re.split(r"[?#&;]", rest)[0]


def _short(text: str) -> str:
    return text if len(text) <= _MAX_TEXT else f"{text[: _MAX_TEXT - 1]}…"
