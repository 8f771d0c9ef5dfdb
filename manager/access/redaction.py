"""Redacts objects before they leave the managers: secret data, cluster keys and registry credentials are removed.

Objects that hold nothing confidential are returned as they are, without a copy.
"""

from flota.manager.access.permissions import may_change, may_read_secret, stack_of
from flota.manager.store.schema import StoreObject
from flota.rpc.auth.callers import current_caller
from flota.specs.ownership import FINGERPRINT
from flota.specs.services.command_lines import without_command
from flota.v1.objects_pb2 import Cluster, Secret, Service, ServiceHistory, Task
from flota.v1.specs_pb2 import ServiceSpec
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
    return obj


def may_read_commands(task: Task) -> bool:
    """Whether the caller may see the command lines that users run in the task."""
    return may_change(current_caller(), stack_of(task.service_annotations))


def shown_task(task: Task) -> Task:
    """Return the task without registry credentials, and without a command line that the caller may not see."""
    if task.HasField("one_off") and not may_read_commands(task):
        task = without_command(task)
    if not task.spec.container.registry_auth:
        return task
    copy = Task()
    copy.CopyFrom(task)
    copy.spec.container.registry_auth = ""
    return copy


def shown_service(service: Service) -> Service:
    """Return the service without registry credentials and without the serial number of its owner's certificate."""
    serial = service.followed_image.owner.serial or service.schedule_status.owner.serial
    if not serial and not any(spec.task.container.registry_auth for spec in _specs_of(service)):
        return service
    copy = Service()
    copy.CopyFrom(service)
    for owner in (copy.followed_image.owner, copy.schedule_status.owner):
        if owner.serial:
            owner.serial = ""
    for spec in _specs_of(copy):
        if spec.task.container.registry_auth:
            spec.task.container.registry_auth = ""
    return copy


def _specs_of(service: Service) -> tuple[ServiceSpec, ...]:
    return service.spec, service.previous_spec, service.schedule_status.active_spec


def shown_history(history: ServiceHistory) -> ServiceHistory:
    """Return the history without registry credentials."""
    copy = ServiceHistory()
    copy.CopyFrom(history)
    for revision in copy.revisions:
        revision.spec.task.container.registry_auth = ""
    return copy


def shown_secret(secret: Secret) -> Secret:
    """Return the secret without its data. Its hash is kept only if the caller could read the data by mounting it."""
    copy = Secret(id=secret.id, meta=secret.meta)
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
    return copy


def hide_invitation(user: User) -> None:
    """Clear everything in the user's invitation except its expiry."""
    if user.HasField("invitation"):
        user.invitation.secret_hash = user.invitation.authority = b""
