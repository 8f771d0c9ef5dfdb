"""Redacts objects before they leave the managers: secret data, cluster keys and registry credentials are removed.

Passwords in the options of volumes and log drivers are hidden from callers who may not set them.
Objects that hold nothing confidential are returned as they are, without a copy.
"""

from collections.abc import Iterable
from copy import deepcopy

from flota.manager.access.permissions import is_admin, may_change, may_read_secret, stack_of
from flota.manager.access.privileged_settings import has_own_host_access
from flota.manager.store import Transaction
from flota.manager.store.schema import StoreObject
from flota.rpc.auth.callers import Caller, current_caller
from flota.specs import passwords
from flota.specs.ownership import FINGERPRINT
from flota.specs.services.command_lines import without_command
from flota.stacks.records import from_config, pack, unpack
from flota.stacks.source import with_passwords_hidden
from flota.v1.backups_pb2 import BackupSnapshot
from flota.v1.objects_pb2 import Cluster, Config, Node, Secret, Service, ServiceHistory, Task
from flota.v1.specs_pb2 import ServiceSpec, TaskSpec
from flota.v1.stack_pb2 import StoredRevision
from flota.v1.types_pb2 import Volume
from flota.v1.users_pb2 import User


def shown(obj: StoreObject) -> StoreObject:
    """Return the object without its confidential fields."""
    if isinstance(obj, Task):
        return shown_task(obj)
    if isinstance(obj, Service):
        return shown_service(obj)
    if isinstance(obj, Secret):
        return shown_secret(obj)
    if isinstance(obj, ServiceHistory):
        return shown_history(obj)
    if isinstance(obj, Cluster):
        return shown_cluster(obj)
    if isinstance(obj, Node):
        return shown_node(obj)
    if isinstance(obj, Config):
        return shown_config(obj)
    return obj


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
        for other in _specs_of(service):
            if not confidential_options(caller, stack, other.task):
                unknown -= _collector_passwords(other.task)
    return bool(unknown)


def _collector_passwords(task: TaskSpec) -> set[str]:
    return {password for option in task.log_driver.options.items() for password in passwords.passwords_in(*option)}


def _options_of_specs(specs: Iterable[ServiceSpec]) -> list[passwords.Options]:
    caller = current_caller()
    return [
        options for spec in specs for options in confidential_options(caller, stack_of(spec.annotations), spec.task)
    ]


def _options_of_task(task: Task) -> list[passwords.Options]:
    caller = current_caller()
    found = confidential_options(caller, stack_of(task.service_annotations), task.spec)
    # The task has a copy of its spec's log driver, or else of the swarm's.
    is_confidential = found or not (task.spec.HasField("log_driver") or is_admin(caller))
    if is_confidential and passwords.has_password(task.log_driver.options):
        found.append(task.log_driver.options)
    return found


def hide_in_specs(specs: Iterable[ServiceSpec]) -> None:
    """Hide the passwords that the caller may not set, in place."""
    passwords.hide(_options_of_specs(specs))


def hide_in_volumes(volumes: Iterable[Volume | BackupSnapshot]) -> None:
    """Hide the passwords in place, unless the caller is an admin."""
    if not is_admin(current_caller()):
        passwords.hide(volume.options for volume in volumes if volume.options)


def may_read_commands(task: Task) -> bool:
    """Whether the caller may see the command lines that users run in the task."""
    return may_change(current_caller(), stack_of(task.service_annotations))


def shown_task(task: Task) -> Task:
    """Return the task without registry credentials, and without a command line that the caller may not see."""
    if task.HasField("one_off") and not may_read_commands(task):
        task = without_command(task)
    if not task.spec.container.registry_auth and not _options_of_task(task):
        return task
    copy = Task()
    copy.CopyFrom(task)
    copy.spec.container.registry_auth = ""
    passwords.hide(_options_of_task(copy))
    return copy


def shown_service(service: Service) -> Service:
    """Return the service without registry credentials and without the serial number of its owner's certificate."""
    serial = service.followed_image.owner.serial or service.schedule_status.owner.serial
    has_login = any(spec.task.container.registry_auth for spec in _specs_of(service))
    if not serial and not has_login and not _options_of_specs(_specs_of(service)):
        return service
    copy = Service()
    copy.CopyFrom(service)
    for owner in (copy.followed_image.owner, copy.schedule_status.owner):
        if owner.serial:
            owner.serial = ""
    for spec in _specs_of(copy):
        if spec.task.container.registry_auth:
            spec.task.container.registry_auth = ""
    hide_in_specs(_specs_of(copy))
    return copy


def _specs_of(service: Service) -> tuple[ServiceSpec, ...]:
    return service.spec, service.previous_spec, service.schedule_status.active_spec


def shown_history(history: ServiceHistory) -> ServiceHistory:
    """Return the history without registry credentials."""
    copy = ServiceHistory()
    copy.CopyFrom(history)
    for revision in copy.revisions:
        revision.spec.task.container.registry_auth = ""
    hide_in_specs(revision.spec for revision in copy.revisions)
    return copy


def shown_revision(stored: StoredRevision) -> StoredRevision:
    """Return a stack's revision without the passwords that the caller may not set, in its specs and source. Slow."""
    if is_admin(current_caller()) or (revision := unpack(stored.content)) is None:
        return stored
    copy = deepcopy(stored)
    confidential = [dict(options) for options in _options_of_specs(revision.services)]
    if confidential:
        hide_in_specs(revision.services)
        copy.content = pack(revision)
    if copy.compose.text:
        copy.compose.text = with_passwords_hidden(copy.compose.text, revision.services, confidential)
    return copy


def shown_config(config: Config) -> Config:
    """Return the config. If it holds a stack's revision, hide the passwords in it, which is slow."""
    if (stored := from_config(config)) is None:
        return config
    copy = deepcopy(config)
    copy.spec.data = shown_revision(stored).content
    return copy


def shown_node(node: Node) -> Node:
    """Return the node without the passwords of its volumes, unless the caller is an admin."""
    if is_admin(current_caller()) or not any(passwords.has_password(each.options) for each in node.description.volumes):
        return node
    copy = deepcopy(node)
    hide_in_volumes(copy.description.volumes)
    return copy


def shown_secret(secret: Secret) -> Secret:
    """Return the secret without its data. Its hash is kept only if the caller could read the data by mounting it."""
    copy = Secret(id=secret.id, meta=secret.meta, is_adopted=secret.is_adopted)
    copy.spec.annotations.CopyFrom(secret.spec.annotations)
    if FINGERPRINT in secret.spec.annotations.labels and not may_read_secret(current_caller(), secret):
        del copy.spec.annotations.labels[FINGERPRINT]
    copy.spec.template_driver = secret.spec.template_driver
    return copy


def shown_cluster(cluster: Cluster) -> Cluster:
    """Return the cluster without root keys, join tokens, unlock key, dashboard sessions and sign-on secret."""
    copy = Cluster()
    copy.CopyFrom(cluster)
    copy.root_ca.private_key = b""
    if copy.root_ca.HasField("rotation"):
        copy.root_ca.rotation.private_key = b""
    copy.root_ca.ClearField("join_tokens")
    copy.unlock_key = b""
    for user in copy.users.values():
        hide_invitation(user)
    copy.ClearField("sessions")
    if copy.spec.dashboard.sign_on.client_secret:
        copy.spec.dashboard.sign_on.client_secret = ""
    if copy.spec.default_log_driver.options and not is_admin(current_caller()):
        passwords.hide([copy.spec.default_log_driver.options])
    hide_in_volumes(recovered.volume for recovered in copy.recovery.volumes)
    return copy


def hide_invitation(user: User) -> None:
    """Clear everything in the user's invitation except its expiry."""
    if user.HasField("invitation"):
        user.invitation.secret_hash = user.invitation.authority = b""
