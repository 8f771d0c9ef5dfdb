"""Feature levels: what may be used while managers or nodes of an earlier release are still in the swarm.

Each release that writes data unknown to earlier ones has a higher level. Code asks `supports` about a named feature,
and never compares levels or version strings itself. A field of a spec that needs a level declares it with the option
`(since)` in its .proto file; a kind of object names its feature in manager/store/schema.py.

| level | release |
| --- | --- |
| 1 to 3 | 0.1.0; from level 1 on, unknown fields and objects are kept |
| 4 | 0.2.0 |
| 5 | 0.3.0 |
| 6 | 0.4.0 |
| 7 | 0.5.0 |
| 8 | 0.6.0 |
| 9 | 0.7.0 |
| 10 | 0.8.0 |
| 11 | 0.9.0 |
| 12 | 0.10.0 |
| 13 | 0.11.0 |
"""

from collections.abc import Iterator
from functools import cache
from typing import NamedTuple

from google.protobuf.descriptor import FieldDescriptor
from google.protobuf.message import Message

from flota.v1.auth_pb2 import since
from flota.v1.objects_pb2 import Cluster, Node
from flota.v1.port_ranges import first_ports
from flota.v1.types_pb2 import EndpointSpec

LEVEL = 13
# The oldest release that may run beside this one. A leader migrates older data to its level before anything else.
OLDEST_RELEASE, OLDEST_COMMIT, OLDEST_LEVEL = "0.10.0", "666d1e6", 12
# Nodes report the version of their release, not a level.
_LEVEL_OF_RELEASE = {
    "0.1.": 3, "0.2.": 4, "0.3.": 5, "0.4.": 6, "0.5.": 7, "0.6.": 8, "0.7.": 9, "0.8.": 10, "0.9.": 11,
    "0.10.": 12, "0.11.": 13,
}  # fmt: skip


class Feature(NamedTuple):
    """A feature that releases below `level` do not understand. `what` is its name in errors."""

    level: int
    what: str


ALL_GENERIC_RESOURCES = Feature(3, "all of a node's generic resources of a kind")
AUDIT_LOG = Feature(3, "the audit log")
IMAGE_IDS = Feature(3, "an image that is referred to by its id")
LAN_NETWORKS = Feature(3, "a network in the nodes' LAN")
NETWORK_GROWTH = Feature(3, "a further subnet of a full network")

BACKUPS = Feature(4, "a backup target")
DASHBOARD_ACCESS = Feature(4, "a route of the dashboard")
FOLLOWED_STACKS = Feature(4, "a stack that follows a repository")
INVITATIONS = Feature(4, "an invitation")
LOAD_REPORTS = Feature(4, "a node's report of its load")
NOTIFIERS = Feature(4, "a notifier")
PAUSED_UPDATES = Feature(4, "pausing an update")
REGISTRY_SETTINGS = Feature(4, "a registry mirror or insecure registry of the swarm")
ROUTERS = Feature(4, "a router of Traefik's labels")
SCHEDULES = Feature(4, "a schedule")
SPEC_AS_GIVEN = Feature(4, "a record of the spec that a Docker client sent")
STACK_RUNS = Feature(4, "a stack that the managers deploy")
STANDBY_TASKS = Feature(4, "a task on standby")
SUBNET_CHANGES = Feature(4, "a change of address pools or subnets")
TASK_CONFIRMATIONS = Feature(4, "a node's confirmation that a task is unchanged")
USER_CERTIFICATES = Feature(4, "a further certificate of a user")
VOLUME_HOMES = Feature(4, "the home of a volume")
VOLUME_MOVES = Feature(4, "moving a volume")

DEPLOY_NOTIFICATIONS = Feature(5, "a notifier with the topic all or deployed")
HEARTBEATS = Feature(5, "a heartbeat")
COMMIT_DIFFERENCES = Feature(5, "deploying only what a commit changes")
FOLLOW_VARIABLES = Feature(5, "a variable or default file name of a followed stack")
SUSPENDED_STACKS = Feature(5, "suspending a followed stack")
DUAL_STACK_PORTS = Feature(5, "a port on an IPv4 and an IPv6 address")
USAGE_PERIODS = Feature(5, "node certificates that stay valid when a clock is set back")
CREATION_INDEX = Feature(5, "the order of objects by Raft index")
BACKUP_SETS = Feature(5, "a backup of several volumes under one freeze")
ORDERED_RELEASES = Feature(5, "a release of a stack that can be held or rolled back")
RECOVERY = Feature(5, "the recovery of a swarm")
RESTORE_TESTS = Feature(5, "a restore test")
RESTORES_IN_PLACE = Feature(5, "a restore in place")
MOVE_BACK = Feature(5, "a volume that goes back after a failed move")
VOLUME_LINEAGE = Feature(5, "the lineage of a volume")
REMOTE_BUILDS = Feature(5, "a build that the leader runs on another node")
IMAGE_VARIANTS = Feature(5, "an image that is built for several architectures")
RESERVED_NODES = Feature(5, "a reserved node")
RUN_CONFIRMATIONS = Feature(5, "a question to a node whether a task still runs")
ONE_OFF_TASKS = Feature(5, "a one-off task")
FORWARDED_PORTS = Feature(5, "a forwarded port")
REBOOTS = Feature(5, "a rolling reboot")
SECRET_VARIABLES = Feature(5, "a secret in a variable")
NETWORK_HEALTH_CHECKS = Feature(5, "an HTTP or TCP health check")
HOOKS = Feature(5, "pre_start, post_start and pre_stop")
LOG_ARCHIVE = Feature(5, "searching or purging logs")
SIGN_ON_CERTIFICATES = Feature(5, "a certificate for a user of single sign-on")
STACK_SOURCES = Feature(5, "the source of a stack's revision")
ASSIGNED_MACS = Feature(5, "a MAC that the leader assigns to a node")
IPV6_AT_ANY_MTU = Feature(5, "a network that has IPv6 at any MTU")
PROBLEM_LIST = Feature(5, "the list of problems")
PROBLEM_HISTORY = Feature(9, "the history of problems")
LOG_SEARCH = Feature(6, "a search with several texts, a pattern or context lines, or in an access log")
BACKUPS_AFTER_CHANGES = Feature(6, "a backup after a change")
PROTECTED_BACKUPS = Feature(6, "a backup that retention keeps")
UNDONE_RESTORES = Feature(6, "undoing a restore")
PROCESS_OPTIONS = Feature(6, "a variable, user, directory or entrypoint of a one-off task")
SHIPPED_FILES = Feature(6, "a writable mount of a project's files, or a part of its data folder")
BIND_HOMES = Feature(6, "the home of a bind mount")
HELD_COMMITS = Feature(6, "a release that is held before its first change")
TASK_COPIES = Feature(6, "copying files from or to a task")
STORED_RECOVERY = Feature(6, "the stored options and the end of a recovery")
ROLLOUTS = Feature(6, "the stored result of a change")
LISTENING_PORTS = Feature(6, "the listening ports in a task's status")
EXPLICIT_MONITORS = Feature(7, "remembering that a monitor time of 5 s was given")
VERSION_STANDING = Feature(7, "remembering that a version has failed")
SERVICES_TO_JOBS = Feature(6, "turning a service into a job")
GO_SLICES = Feature(6, "Go's meaning of the template function slice")
STACK_CGROUPS = Feature(6, "a control group for each stack")
VOLUME_HISTORIES = Feature(8, "comparing the histories of a volume")
LEASE_EXTENSIONS = Feature(7, "extending a lease without a leader")
SERVICE_IMAGE_COPIES = Feature(7, "a copy of a registry's image that a node keeps for a service")

SHOWN_NOTES = Feature(7, "remembering the notes that a deploy has shown")
STACK_ADDITIONS = Feature(7, "container_name, link aliases, tmpfs options and network_mode: host")
BIND_PLACEMENT = Feature(7, "placing a task on a node that has its bind sources")
ENV_FILE_CHOICE = Feature(7, "choosing the variables of `env_file: .env`")
ADDRESS_SPACE_LIMIT = Feature(8, "the ulimit as")
CONTAINER_TAGS = Feature(8, "a log tag with .Hostname, .Command or a .Container field")
RESUMED_HOMES = Feature(9, "starting a restored home that has the newest state")
AWAITED_RESTARTS = Feature(9, "waiting for a restart instead of failing over")
RENAMED_COPIES = Feature(9, "renaming a copy whose state was given up")
PLACEMENT_CAUSES = Feature(8, "the codes of a pending task's error")
BACKUP_KEYS = Feature(9, "changing the password of its backups")
CURRENT_VERSIONS = Feature(9, "rotating a secret that a Traefik label or a followed stack names")
DECLARED_PORTS = Feature(10, "waiting for the ports of --wait-for-ports")
MAINTENANCE_TASKS = Feature(10, "running a command on the volumes of one slot")
DEPLOY_QUEUES = Feature(10, "a queue of waiting deploys")
DEFERRED_PORTS = Feature(10, "leaving a port to Docker until a service's first start")
VOLUME_IMPORTS = Feature(10, "importing or exporting a volume")
SLOW_DOWNLOADS = Feature(11, "extending an update's deadline while an image arrives")
ABSENT_WAITERS = Feature(11, "keeping the place of a deploy that has lost its connection")
ROUND_TRIPS = Feature(11, "storing the round trip of a far node")
KEPT_COPIES = Feature(11, "keeping a copy from before a failed write")
REMOVED_IMAGES = Feature(12, "removing the images of old revisions from a full disk")
REPLACED_VARIABLES = Feature(12, "keeping the variables that an operator has replaced")


def supports(subject: Cluster | Node | None, feature: Feature) -> bool:
    """Whether all managers of a cluster, or one node, understand the feature. False before a cluster exists."""
    return _level(subject) >= feature.level


def level_of(version: str) -> int:
    """The level of a release. A later release has at least LEVEL."""
    return next((level for release, level in _LEVEL_OF_RELEASE.items() if version.startswith(release)), LEVEL)


def is_too_old(version: str) -> bool:
    """Whether a release cannot run beside this one."""
    return level_of(version) < OLDEST_LEVEL


def release_of(level: int) -> str:
    """The first release that has the level. Users know releases, not levels."""
    return next((f"{release}0" for release, known in _LEVEL_OF_RELEASE.items() if known >= level), "a later release")


def refusal(cluster: Cluster | None, feature: Feature, what: str = "") -> str:
    """The error text for a feature that the cluster does not support yet. `what` replaces the feature's name."""
    return (
        f"{what or feature.what} needs flota {release_of(feature.level)} on all managers: "
        "upgrade them; it is available ten minutes after the last"
    )


def node_refusal(node: Node, feature: Feature) -> str:
    """The error text for a feature that a node's release does not have."""
    name, version = node.description.hostname or node.id, node.description.engine.version
    return f"flota {version} on node {name} is too old for {feature.what}: upgrade it"


def used_by(spec: Message, stored: Message | None = None) -> Iterator[Feature]:
    """The features that the fields set in a spec declare with `(since)`, except for fields that equal `stored`."""
    for field, value in spec.ListFields():
        before = None if stored is None else getattr(stored, field.name)
        # An explicit zero compares equal to an unset field, but still counts as a change.
        if stored is not None and value == before and (not field.has_presence or stored.HasField(field.name)):
            continue
        if feature := _feature_of(field):
            yield feature
        if isinstance(value, Message):
            yield from used_by(value, before)
        elif field.message_type is not None and not field.message_type.GetOptions().map_entry:
            for part in first_ports(spec) if isinstance(spec, EndpointSpec) else value:
                yield from used_by(part)


@cache
def _feature_of(field: FieldDescriptor) -> Feature | None:
    option = field.GetOptions().Extensions[since]
    return Feature(option.level, option.what) if option.level else None


def _level(subject: Cluster | Node | None) -> int:
    if isinstance(subject, Node):
        return level_of(subject.description.engine.version)
    return subject.feature_level if subject is not None else 0
