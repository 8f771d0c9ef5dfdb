"""The kinds of objects in the store. One `Kind` holds all that generic code needs to know about a kind.

A kind's word ("task") is the name of its field in `Object` (proto/flota/v1/store.proto). An index maps an object to
the keys it is found under; keys are read from the object alone, so every replica builds the same index.
"""

from collections.abc import Callable, Hashable, Iterable, Mapping
from dataclasses import dataclass, field
from typing import Any

from flota.manager.store import claims, references, summaries
from flota.specs import features
from flota.specs.access.ownership import SHARED, STACK, dns_names
from flota.specs.constraints import affinities_of
from flota.specs.images.image_ownership import image_key
from flota.specs.networks.port_ranges import port_ranges
from flota.specs.routing.reverse_proxy import PURPOSE, place_of
from flota.specs.services.quorums import declared_quorum
from flota.specs.services.schedules import is_swarm_cronjob
from flota.specs.services.task_templates import example_task, expand
from flota.specs.syntax.traefik import traefik_labels
from flota.specs.task_states import is_maintenance, is_terminal, task_name
from flota.specs.versions import OBJECT
from flota.specs.volumes.claims import Claims, all_mounts, claims_of
from flota.specs.volumes.copies import is_copied, is_leased
from flota.specs.volumes.volume_moves import is_moving, is_unfinished
from flota.specs.volumes.writers import written_alone
from flota.v1.audit_pb2 import AuditPage
from flota.v1.backups_pb2 import BackupStatus, BackupTarget
from flota.v1.following_pb2 import FollowedStack
from flota.v1.notifications_pb2 import Notifier
from flota.v1.objects_pb2 import (
    BindHome,
    Cluster,
    Config,
    Network,
    Node,
    Secret,
    Service,
    ServiceHistory,
    Task,
    VolumeHome,
)
from flota.v1.problems_pb2 import PastProblem, Problem
from flota.v1.rollouts_pb2 import Rollout
from flota.v1.specs_pb2 import TaskSpec
from flota.v1.stack_pb2 import DeployQueue, Stack, StackBatch, StackRun, StoredRevision
from flota.v1.store_pb2 import Object
from flota.v1.types_pb2 import TaskState

StoreObject = (
    Node
    | Service
    | Task
    | Network
    | Cluster
    | Secret
    | Config
    | ServiceHistory
    | AuditPage
    | Notifier
    | BackupTarget
    | BackupStatus
    | Stack
    | StoredRevision
    | StackRun
    | StackBatch
    | DeployQueue
    | FollowedStack
    | VolumeHome
    | Problem
    | PastProblem
    | Rollout
    | BindHome
)
type Keys = Callable[[Any], Iterable[Hashable]]


@dataclass(frozen=True)
class Kind:
    """A kind of object. By default it has no name, no labels and no events, and clients cannot watch it."""

    word: str
    message: type[Any]
    # Returns an object's name, for kinds with unique names.
    name: Callable[[Any], str] | None = None
    indices: dict[str, Keys] = field(default_factory=dict)
    # An optional function that computes the keys of all indices at once, in order, where that is faster.
    keys: Callable[[Any], list[Iterable[Hashable]]] | None = None
    # Writing such an object is refused until all managers support this feature.
    feature: features.Feature | None = None
    # Returns the name shown to users, if it differs from the unique name.
    display_name: Callable[[Any], str] | None = None
    labels: Callable[[Any], Mapping[str, str]] | None = None
    # Summarizes a change for `flota events`, under the type `event_type` or else `word`.
    summary: Callable[[Any, summaries.Change], summaries.Summary] | None = None
    event_type: str = ""
    # Whether every user may read this kind through Control.Watch. access/redaction.py removes confidential fields.
    watchable: bool = False


def _published_ports(service: Any) -> set[Hashable]:
    """Return the (protocol, number) of each port that a service requests or was allocated."""
    ranges = (*port_ranges(service.spec.endpoint), *port_ranges(service.endpoint))
    return {port for ports in ranges for port in ports.node_ports()}


def _spec_name(obj: Any) -> str:
    name: str = obj.spec.annotations.name
    return name


def _spec_labels(obj: Any) -> Mapping[str, str]:
    labels: Mapping[str, str] = obj.spec.annotations.labels
    return labels


def _history_name(history: ServiceHistory) -> str:
    return history.revisions[-1].spec.annotations.name if history.revisions else ""


# Most specs use no networks, secrets or configs. Tables keep each object's keys in memory, so these functions return ()
# instead of allocating an empty set.


def _networks(spec: TaskSpec) -> Iterable[str]:
    found = spec.networks
    return {attachment.target for attachment in found} if found else ()


def _secrets(spec: TaskSpec) -> Iterable[str]:
    found = spec.container.secrets
    return {reference.secret_id for reference in found} if found else ()


def _configs(spec: TaskSpec) -> Iterable[str]:
    found = spec.container.configs
    return {reference.config_id for reference in found} if found else ()


def _label(key: str) -> Keys:
    """An index by the value of a label."""
    return lambda obj: (value,) if (value := obj.spec.annotations.labels.get(key)) else ()


def _shared_with(service: Service) -> Iterable[str]:
    names = service.spec.annotations.labels.get(SHARED)
    return {name.strip() for name in names.split(",")} if names else ()


def _built(stack: FollowedStack) -> Iterable[str]:
    return set(map(image_key, (*stack.status.built.values(), *stack.status.run.built.values())))


def _referring(word: str) -> dict[str, Keys]:
    return {references.INDEX: references.keys_of(word)}


def _task_networks(task: Task) -> Iterable[str]:
    found, wanted = task.networks, _networks(task.spec)
    return {attachment.network_id for attachment in found}.union(wanted) if found else wanted


def _task_keys(task: Task) -> list[Iterable[Hashable]]:
    """Return the keys of all task indices in one call, which is faster. Tasks change more often than any other kind."""
    service, node, spec = task.service_id, task.node_id, task.spec
    return [
        (service,),
        (node,) if node else (),
        ((service, task.slot or node),),
        (task.status.state,),
        (task.desired_state,),
        _task_networks(task),
        _secrets(spec),
        _configs(spec),
        _leases(task) if spec.container.mounts else (),
        _maintenance(task),
        _task_volumes(task) if spec.container.mounts or task.implicit_mounts else (),
    ]


def _quorum(service: Service) -> Iterable[tuple[str, str]]:
    quorum = declared_quorum(service.spec)
    return () if quorum is None else (quorum,)


def _related_services(service: Service) -> Iterable[str]:
    return {affinity.service for affinity in affinities_of(service.spec.task.placement.constraints)} or ()


# Catch-all keys that match every object in the "lease" and "copied" indices.
ANY_LEASE = ANY_COPIED = ""
# The key of the maintenance tasks that have not ended.
ANY_MAINTENANCE = ""


def _maintenance(task: Task) -> Iterable[str]:
    if not is_maintenance(task):
        return ()
    return (task.service_id,) if is_terminal(task) else (task.service_id, ANY_MAINTENANCE)


def leased_volumes(task: Task) -> set[str]:
    """The volumes for which a task needs a lease, from its assignment to its end."""
    if not TaskState.TASK_STATE_ASSIGNED <= task.status.state <= TaskState.TASK_STATE_RUNNING:
        return set()
    return {expand(mount.source, task, None) for mount in all_mounts(task) if is_leased(mount)}


def _leases(task: Task) -> Iterable[str]:
    return names | {ANY_LEASE} if (names := leased_volumes(task)) else ()


def _task_volumes(task: Task) -> Iterable[str]:
    """Return the names of the task's lasting named volumes."""
    return {expand(mount.source, task, None) for mount in claims_of(task).volumes.mounts}


def _volumes(service: Service) -> Iterable[str]:
    return _volume_names(service, claims_of(service).volumes)


def _volumes_written_alone(service: Service) -> Iterable[str]:
    return _volume_names(service, written_alone(service))


def _volume_names(service: Service, volumes: Claims) -> Iterable[str]:
    """Return the names of the service's named volumes, with templates expanded for slot 1."""
    if not (mounts := volumes.mounts):
        return ()
    task = example_task(service, slot=1)
    return {expand(mount.source, task, None) for mount in mounts}


def _asks_for_copies(service: Service) -> Iterable[str]:
    return (ANY_COPIED,) if any(map(is_copied, all_mounts(service))) else ()


def _has_copies(home: VolumeHome) -> Iterable[str]:
    return (ANY_COPIED,) if home.copies or home.copy_trouble or home.former_homes else ()


def _member(node: Node) -> tuple[int, ...]:
    return (node.manager_status.raft_id,) if node.HasField("manager_status") else ()


def _is_to_change_role(node: Node) -> tuple[bool, ...]:
    return (True,) if node.role != node.spec.desired_role else ()


def _node_addresses(node: Node) -> list[str]:
    return [address for address in (node.description.data_path_address, node.status.address) if address]


def _tunnel_keys(node: Node) -> list[bytes]:
    return [key.public_key for key in (*node.description.tunnel_keys, node.description.reach.key) if key.public_key]


KINDS: dict[str, Kind] = {
    kind.word: kind
    for kind in (
        Kind(
            "node",
            Node,
            None,
            {
                "role": lambda node: (node.role,),
                "raft_id": _member,
                "changes_role": _is_to_change_role,
                "address": _node_addresses,
                "hostname": lambda node: (node.description.hostname,) if node.description.hostname else (),
                "tunnel_key": _tunnel_keys,
                "reboot": lambda node: (node.reboot.phase,) if node.reboot.phase else (),
                "volume": lambda node: {volume.name for volume in node.description.volumes},
            },
            display_name=lambda node: node.description.hostname,
            labels=_spec_labels,
            summary=summaries.of_node,
            watchable=True,
        ),
        Kind(
            "service",
            Service,
            _spec_name,
            {
                "network": lambda service: _networks(service.spec.task),
                **_referring("service"),
                "shared_with": _shared_with,
                "port": _published_ports,
                "quorum": _quorum,
                "stack": _label(STACK),
                "route": lambda service: set(map(place_of, service.spec.routes)) or (),
                "routed": lambda service: (True,) if service.spec.routes else (),
                "traefik": lambda service: (True,) if traefik_labels(service.spec) else (),
                "virtual_ip": lambda service: {one.network_id for one in service.endpoint.virtual_ips} or (),
                "swarm_cronjob": lambda service: (True,) if is_swarm_cronjob(service.spec) else (),
                "volume": _volumes,
                "written_alone": _volumes_written_alone,
                "volume_name": claims.volume_keys,
                "route_host": claims.host_keys,
                "auth_host": claims.auth_keys,
                "dns_name": lambda service: set(dns_names(service.spec.annotations)),
                "name_claim": lambda service: set(service.name_claims) or (),
                "affinity": _related_services,
                "copied": _asks_for_copies,
                "backup_target": lambda service: {plan.to for plan in service.spec.backups} or (),
            },
            labels=_spec_labels,
            summary=summaries.of_service,
            watchable=True,
        ),
        Kind(
            "task",
            Task,
            None,
            {
                "service": lambda task: (task.service_id,),
                "node": lambda task: (task.node_id,) if task.node_id else (),
                "slot": lambda task: ((task.service_id, task.slot or task.node_id),),
                "state": lambda task: (task.status.state,),
                "desired_state": lambda task: (task.desired_state,),
                "network": _task_networks,
                "secret": lambda task: _secrets(task.spec),
                "config": lambda task: _configs(task.spec),
                "lease": _leases,
                "maintenance": _maintenance,
                "volume": _task_volumes,
            },
            _task_keys,
            display_name=task_name,
            labels=lambda task: task.service_annotations.labels,
            summary=summaries.of_task,
            watchable=True,
        ),
        Kind(
            "network",
            Network,
            _spec_name,
            {"stack": _label(STACK), "ingress": lambda network: (True,) if network.spec.ingress else ()},
            labels=_spec_labels,
            summary=summaries.of_named,
            watchable=True,
        ),
        Kind(
            "cluster",
            Cluster,
            _spec_name,
            _referring("cluster"),
            labels=_spec_labels,
            summary=summaries.of_cluster,
            watchable=True,
        ),
        Kind(
            "secret",
            Secret,
            _spec_name,
            {"stack": _label(STACK), "purpose": _label(PURPOSE), "version_of": _label(OBJECT)},
            labels=_spec_labels,
            summary=summaries.of_named,
            watchable=True,
        ),
        Kind(
            "config",
            Config,
            _spec_name,
            {"stack": _label(STACK), "version_of": _label(OBJECT), **_referring("config")},
            labels=_spec_labels,
            summary=summaries.of_named,
            watchable=True,
        ),
        Kind("service_history", ServiceHistory, display_name=_history_name, watchable=True),
        Kind("audit_page", AuditPage),
        Kind(
            "notifier",
            Notifier,
            lambda notifier: notifier.name,
            _referring("notifier"),
            summary=summaries.of_notifier,
        ),
        Kind("bind_home", BindHome),
        Kind("problem", Problem),
        Kind("past_problem", PastProblem),
        Kind("rollout", Rollout, watchable=True),
        Kind(
            "backup_target",
            BackupTarget,
            lambda target: target.name,
            _referring("backup_target"),
        ),
        Kind("backup_status", BackupStatus, summary=summaries.of_backup, event_type="backup"),
        Kind("stack", Stack, lambda stack: stack.name),
        Kind(
            "stack_revision",
            StoredRevision,
            None,
            {"stack": lambda revision: (revision.stack,)},
        ),
        Kind("stack_run", StackRun, None, {"stack": lambda run: (run.stack,)}),
        Kind("stack_batch", StackBatch),
        Kind("deploy_queue", DeployQueue, lambda queue: queue.stack),
        Kind(
            "followed_stack",
            FollowedStack,
            lambda stack: stack.name,
            {**_referring("followed_stack"), "built": _built},
            summary=summaries.of_followed_stack,
        ),
        Kind(
            "volume_home",
            VolumeHome,
            None,
            {
                "name": lambda home: (home.name,),
                "node": lambda home: (home.node_id,),
                "copied": _has_copies,
                "moving": lambda home: (True,) if is_unfinished(home.move) else (),
                "target": lambda home: (home.move.target_id,) if is_moving(home) else (),
            },
            summary=summaries.of_volume,
            event_type="volume",
        ),
    )
}
_WORDS: dict[type[Any], str] = {kind.message: kind.word for kind in KINDS.values()}


def word_of(obj: StoreObject) -> str:
    """Return the name of an object's kind: "task" for a Task."""
    return _WORDS[type(obj)]


def kind_of(obj: StoreObject) -> Kind:
    """The kind of an object."""
    return KINDS[word_of(obj)]


def word_for(message: type[Any]) -> str:
    """The kind's word for a message class."""
    return _WORDS[message]


def wrap(obj: StoreObject) -> Object:
    """Put an object into the `Object` envelope that log and snapshots carry."""
    envelope = Object()
    wrap_into(envelope, obj)
    return envelope


def wrap_into(envelope: Object, obj: StoreObject) -> None:
    """Like `wrap`, for a field of another message, whose constructor would copy the object a second time."""
    getattr(envelope, word_of(obj)).CopyFrom(obj)
