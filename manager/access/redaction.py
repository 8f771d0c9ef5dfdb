"""Redacts every response of the managers to a client. The RPC servers call `shown_to_caller`; handlers hide nothing.

Nobody gets secret data, cluster keys or registry credentials. Passwords in the options of volumes and log drivers are
hidden from callers who may not set them, and a stack's values from those who may not change it (hidden_values.py).
The output that errors quote is hidden from those who may not read the stack's logs (hidden_output.py).
Each rule belongs to a type of message, and applies wherever a response contains that type.
"""

import asyncio
from collections.abc import Callable, Iterable
from copy import deepcopy
from functools import cache, partial
from typing import Any

from google.protobuf.descriptor import Descriptor
from google.protobuf.message import Message

from flota.manager.access.permissions import is_admin, may_change, may_read_secret, stack_of
from flota.manager.access.privileged_settings import has_own_host_access
from flota.manager.store import ReadTables, Transaction
from flota.rpc.auth.callers import Caller, current_caller
from flota.rpc.auth.rights import NEEDED, may_read_logs
from flota.rpc.contract import methods
from flota.specs.access import passwords
from flota.specs.access.ownership import FINGERPRINT
from flota.specs.message_parts import PartFinder
from flota.stacks.hidden_output import hide_output, quotes_output, stack_named_by
from flota.stacks.hidden_values import HOLDERS, hide_values
from flota.stacks.records import from_config, pack, unpack
from flota.v1.backups_pb2 import BackupSnapshot, BackupStatus
from flota.v1.following_pb2 import FollowedStack
from flota.v1.objects_pb2 import Cluster, Config, Secret, Service, Task, VolumeHome
from flota.v1.rollouts_pb2 import Rollout
from flota.v1.specs_pb2 import SecretSpec, ServiceSpec, TaskSpec
from flota.v1.stack_pb2 import Release, StoredRevision
from flota.v1.store_pb2 import SwarmEvent
from flota.v1.types_pb2 import Volume
from flota.v1.users_pb2 import User, UserRole
from flota.v1.volume_transfers_pb2 import VolumeMoveStatus


async def shown_to_caller[M: Message](response: M, tables: ReadTables | None = None) -> M:
    """Like `shown`. It uses a thread for other callers than admins, for whom it unpacks revisions."""
    caller, kind = current_caller(), response.DESCRIPTOR
    if not (_REDACTED.occurs_in(kind) or HOLDERS.occurs_in(kind) or _has_foreign_output(caller, response)):
        return response
    return shown(response) if is_admin(caller) else await asyncio.to_thread(shown, response, tables)


def shown[M: Message](message: M, tables: ReadTables | None = None) -> M:
    """Return a copy of the message without what the current caller may not read.

    `tables` tell the stack of a part that names only its service or volume. Without them, its output is hidden.
    """
    caller, copy = current_caller(), deepcopy(message)
    for part in _REDACTED.parts(copy):
        _RULES[type(part)](caller, part)
    if not is_admin(caller):
        hide_values(copy, partial(may_change, caller), caller.stacks)
    if _has_foreign_output(caller, copy):
        hide_output(copy, partial(may_read_logs, caller), partial(_stack_of_part, tables))
    return copy


def _has_foreign_output(caller: Caller, message: Message) -> bool:
    return bool(caller.stacks) and message.DESCRIPTOR not in _responses_about_own_stacks() and quotes_output(message)


@cache
def _responses_about_own_stacks() -> set[Descriptor]:
    """Return the responses that no viewer gets. Their calls check the caller's stacks."""
    of_viewers = {methods()[path].response for path, role in NEEDED.items() if role <= UserRole.USER_ROLE_VIEWER}
    return {methods()[path].response for path in NEEDED} - of_viewers


def _stack_of_part(tables: ReadTables | None, part: Message) -> str | None:
    if (stack := stack_named_by(part)) is not None or tables is None:
        return stack
    stacks = {stack_of(service.spec.annotations) for service in _services_of(tables, part) if service is not None}
    return stacks.pop() if len(stacks) == 1 else None


def _services_of(tables: ReadTables, part: Message) -> Iterable[Service | None]:
    match part:
        case Rollout():
            return [tables.services.get(part.id)]
        case Release():
            return [tables.services.get(member.id) for member in part.members]
        case BackupStatus() if part.service:
            return [tables.services.by_name(part.service)]
        case BackupStatus():
            return tables.services.by("volume", part.volume)
        case VolumeHome():
            return tables.services.by("volume", part.name)
        case VolumeMoveStatus():
            return [service for name in part.volumes for service in tables.services.by("volume", name)]
        case SwarmEvent() if "service" in part.attributes:
            return [tables.services.by_name(part.attributes["service"])]
        case SwarmEvent() if part.kind == "volume":
            return tables.services.by("volume", part.attributes.get("name", ""))
    return ()


def confidential_options(caller: Caller, stack: str, task: TaskSpec) -> list[passwords.Options]:
    """Return the options in a task spec of `stack` that have a password which the caller may not set."""
    if is_admin(caller):
        return []
    found = list(filter(passwords.has_password, passwords.options_of(task)))
    return [] if found and may_change(caller, stack) and not has_own_host_access(task) else found


def would_reveal(tx: Transaction, caller: Caller, spec: ServiceSpec, stored: ServiceSpec) -> bool:
    """Whether the caller could read the collector's password of `stored` in `spec`, and nowhere in the stack so far."""
    stack = stack_of(stored.annotations)
    if not confidential_options(caller, stack, stored.task) or confidential_options(caller, stack, spec.task):
        return False
    unknown = _collector_passwords(stored.task)
    for service in tx.services.by("stack", stack):
        for other in (service.spec, service.previous_spec, service.schedule_status.active_spec):
            if not confidential_options(caller, stack, other.task):
                unknown -= _collector_passwords(other.task)
    return bool(unknown)


def _collector_passwords(task: TaskSpec) -> set[str]:
    return {password for option in task.log_driver.options.items() for password in passwords.passwords_in(*option)}


def _redact_spec(caller: Caller, spec: ServiceSpec) -> None:
    _drop_login(spec.task)
    passwords.hide(confidential_options(caller, stack_of(spec.annotations), spec.task))


def _redact_task(caller: Caller, task: Task) -> None:
    _drop_login(task.spec)
    if is_admin(caller):
        return
    found = confidential_options(caller, stack_of(task.service_annotations), task.spec)
    # The task has a copy of its spec's log driver, or else of the swarm's.
    if (found or not task.spec.HasField("log_driver")) and passwords.has_password(task.log_driver.options):
        found.append(task.log_driver.options)
    passwords.hide(found)


def _drop_login(task: TaskSpec) -> None:
    if task.container.registry_auth:
        task.container.registry_auth = ""


def _redact_service(caller: Caller, service: Service) -> None:
    for owner in (service.followed_image.owner, service.schedule_status.owner):
        if owner.serial:
            owner.serial = ""


def _redact_revision(caller: Caller, stored: StoredRevision) -> None:
    """Hide the passwords that the caller may not set, in the revision's specs and source. Slow."""
    if is_admin(caller) or (revision := unpack(stored.content)) is None:
        return
    found = []
    for spec in revision.services:
        found += confidential_options(caller, stack_of(spec.annotations), spec.task)
    confidential = [dict(options) for options in found]
    if found:
        passwords.hide(found)
        stored.content = pack(revision)
    if stored.compose.text:
        # The Compose reader takes 2 MiB, and most managers never need it.
        from flota.stacks.source import with_passwords_hidden

        stored.compose.text = with_passwords_hidden(stored.compose.text, revision.services, confidential)


def _redact_config(caller: Caller, config: Config) -> None:
    if (stored := from_config(config)) is not None:
        _redact_revision(caller, stored)
        config.spec.data = stored.content


def _redact_followed(caller: Caller, stack: FollowedStack) -> None:
    stack.owner.serial = ""
    stack.ClearField("replaced_variables")
    # The digests are computed from secrets too.
    stack.ClearField("removed_versions")
    stack.status.ClearField("content")
    stack.status.ClearField("built")
    if stack.status.HasField("run"):
        stack.status.run.ClearField("built")
    if not may_read_logs(caller, stack.name):
        stack.status.ClearField("build_output")


def _redact_volume(caller: Caller, volume: Volume | BackupSnapshot) -> None:
    if volume.options and not is_admin(caller):
        passwords.hide([volume.options])


def _redact_secret(caller: Caller, secret: Secret) -> None:
    """Remove the secret's data. Its hash is kept only if the caller could read the data by mounting it."""
    spec = SecretSpec(annotations=secret.spec.annotations, template_driver=secret.spec.template_driver)
    if FINGERPRINT in spec.annotations.labels and not may_read_secret(caller, secret):
        del spec.annotations.labels[FINGERPRINT]
    secret.CopyFrom(Secret(id=secret.id, meta=secret.meta, is_adopted=secret.is_adopted, spec=spec))


def _redact_cluster(caller: Caller, cluster: Cluster) -> None:
    cluster.root_ca.private_key = b""
    if cluster.root_ca.HasField("rotation"):
        cluster.root_ca.rotation.private_key = b""
    cluster.root_ca.ClearField("join_tokens")
    cluster.unlock_key = b""
    cluster.ClearField("sessions")
    if cluster.spec.dashboard.sign_on.client_secret:
        cluster.spec.dashboard.sign_on.client_secret = ""
    if cluster.spec.default_log_driver.options and not is_admin(caller):
        passwords.hide([cluster.spec.default_log_driver.options])


def _redact_user(caller: Caller, user: User) -> None:
    if user.HasField("invitation"):
        user.invitation.secret_hash = user.invitation.authority = b""


_RULES: dict[type[Message], Callable[[Caller, Any], None]] = {
    ServiceSpec: _redact_spec,
    Task: _redact_task,
    Service: _redact_service,
    StoredRevision: _redact_revision,
    Config: _redact_config,
    FollowedStack: _redact_followed,
    Volume: _redact_volume,
    BackupSnapshot: _redact_volume,
    Secret: _redact_secret,
    Cluster: _redact_cluster,
    User: _redact_user,
}
_REDACTED = PartFinder(_RULES)
