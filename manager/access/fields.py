"""Who may set each field of a spec. A test fails for a field that is not classified, and only admins may set it.

Each field of a message below ROOTS is in exactly one class:
* the option `(hold)` in its .proto file: any value gives a hold on the node, so it is for admins only;
* OPERATING: says how many tasks run and when. Operators may change it even where an admin gave a hold on the node;
* ORDINARY: stays inside the service's containers;
* CHECKED: depends on the value. The rule is in holds.py (the node), *_rights.py (other stacks) or operations/.
"""

from collections.abc import Iterator, Mapping
from functools import cache
from typing import Any

from google.protobuf.descriptor import FieldDescriptor
from google.protobuf.message import Message

from flota.v1.auth_pb2 import hold
from flota.v1.local_pb2 import CreateVolumeRequest
from flota.v1.specs_pb2 import ConfigSpec, NetworkSpec, SecretSpec, ServiceSpec

# What operators write. The specs of nodes and of the cluster are for admins as a whole.
ROOTS = (ServiceSpec, NetworkSpec, SecretSpec, ConfigSpec, CreateVolumeRequest)


def _names(table: Mapping[str, str]) -> frozenset[str]:
    return frozenset(f"flota.v1.{message}.{name}" for message, names in table.items() for name in names.split())


OPERATING = _names(
    {
        "ServiceSpec": """
            replicated global replicated_job global_job update rollback rebalance stopped sleep_after
            autoscale canary
        """,
        "ReplicatedService": "replicas",
        "Autoscale": "min_replicas max_replicas target_cpu target_requests down_after",
        "CanaryConfig": "steps min_requests too_few max_errors max_latency",
        "CanaryConfig.Step": "percent duration",
        "ReplicatedJob": "max_concurrent total_completions",
        "UpdateConfig": "parallelism delay failure_action monitor max_failure_ratio order deadline",
        "TaskSpec": "restart force_update",
        "RestartPolicy": "condition delay max_attempts window",
        "Placement": "max_replicas",
        "HttpRoute": "maintenance",
    }
)
ORDINARY = _names(
    {
        "ReleaseConfig": "command timeout",
        "FollowImage": "every",
        "ServiceSpec": """
            annotations task schedule muted release endpoint depends_on backups balance lost_after follow_image
        """,
        "LostAfter": "duration never",
        "Schedule": "cron time_zone overlap time_limit catch_up",
        "BackupPlan": """
            path to schedule time_zone keep_last keep_hourly keep_daily keep_weekly keep_monthly keep_yearly before
            after pause live
        """,
        "Dependency": "service condition",
        "TaskSpec": "container resources placement",
        "ContainerSpec": """
            labels command args hostname env dir user groups tty open_stdin read_only stop_signal stop_grace_period
            healthcheck hosts dns init capability_drop no_new_privileges on_config_change shm_size_bytes
        """,
        "HealthConfig": "test interval timeout retries start_period start_interval action",
        "DnsConfig": "nameservers search options",
        "FileTarget": "name uid gid mode",
        "SecretReference": "file",
        "ConfigReference": "file",
        "Ulimit": "soft hard",
        "Device": "source target permissions",
        "Mount": """
            target read_only bind_propagation bind_nonrecursive bind_create_source bind_writable_below volume_nocopy
            volume_on_loss volume_copies volume_copy_every volume_copy_pause volume_lease
            volume_subpath volume_node_affinity tmpfs_size_bytes tmpfs_mode tmpfs_options image_subpath
        """,
        "ResourceRequirements": """
            limits pids_limit reservations memory_swap_bytes memory_swappiness cpu_shares cpuset_cpus cpuset_mems
        """,
        "Resources": "nano_cpus memory_bytes generic",
        "GenericResource": "kind name count",
        "Placement": "constraints preferences platforms strategy",
        "PlacementPreference": "spread",
        "SpreadOver": "descriptor",
        "Platform": "architecture os",
        "NetworkAttachmentConfig": "addresses driver_options links",
        "EndpointSpec": "mode",
        "PortConfig": "name target_port publish_mode proxy_protocol host_address last_published_port interface",
        "HttpRoute": """
            port strip_path plain users sticky_cookie request_headers response_headers allowed max_body_bytes
            max_requests access_log timeout auth_headers sign_in auth_only redirect rewrite burst compress
        """,
        "Router": "name tls_options middlewares closed",
        "NetworkSpec": "annotations ipv6_enabled internal attachable ipam ipam_options",
        "IpamConfig": "subnet range gateway reserved",
        "SecretSpec": "annotations data template_driver",
        "ConfigSpec": "annotations data template_driver",
    }
)
CHECKED = _names(
    {
        "Annotations": "name labels",
        "ServiceSpec": "routes",
        "TaskSpec": "log_driver networks",
        "ContainerSpec": "image registry_auth mounts secrets configs sysctls ulimits oom_score_adj",
        "SecretReference": "secret_id secret_name",
        "ConfigReference": "config_id config_name",
        "Ulimit": "name",
        "Mount": "type source volume_labels volume_driver",
        "Driver": "name options",
        "NetworkAttachmentConfig": "target aliases",
        "EndpointSpec": "ports",
        "PortConfig": "protocol published_port",
        "HttpRoute": "host path protocol router auth users_secret error_page resolution",
        "Router": "conditions priority entry_points tls",
        "RouteCondition": "kind name value negated",
        "NetworkSpec": "driver ingress",
        "CreateVolumeRequest": "name driver labels",
    }
)


@cache
def admin_reason(field: FieldDescriptor) -> str:
    """What a field is, in words, if only admins may set it; else empty."""
    if words := field.GetOptions().Extensions[hold]:
        return str(words)
    known = field.full_name in OPERATING or field.full_name in ORDINARY or field.full_name in CHECKED
    return "" if known else f"the field {field.name}"


def has_classified_parts(field: FieldDescriptor) -> bool:
    """Whether the field holds messages of flota; maps and durations count as single values."""
    # A route's resolution is refused as a whole in any spec (specs/rules/routes.py).
    kind = field.message_type if field.name != "resolution" else None
    return kind is not None and kind.full_name.startswith("flota.") and not kind.GetOptions().map_entry


def admin_fields(spec: Message) -> Iterator[str]:
    """The fields of `spec` that only admins may set, in words."""
    yield from _admin_fields(spec)
    if _has_unknown_fields(spec):
        # They are stored, and a newer worker would act on them.
        yield "a field that this manager's release does not know"


def first_difference(spec: ServiceSpec, other: ServiceSpec) -> str:
    """The path of a field that is not OPERATING and differs between two specs; empty when there is none."""
    ours, theirs = dict(_values(spec, "")), dict(_values(other, ""))
    for path in (*ours, *theirs):
        if ours.get(path) != theirs.get(path):
            return path
    if (_has_unknown_fields(spec) or _has_unknown_fields(other)) and _what_runs(spec) != _what_runs(other):
        return "a field that this manager's release does not know"
    return ""


def _parts(value: Any) -> list[Message]:
    return [value] if isinstance(value, Message) else list(value)


def _admin_fields(message: Message) -> Iterator[str]:
    for field, value in message.ListFields():
        if reason := admin_reason(field):
            yield reason
        elif has_classified_parts(field):
            for part in _parts(value):
                yield from _admin_fields(part)


def _values(message: Message, prefix: str) -> Iterator[tuple[str, object]]:
    """Paths and values, without empty messages: clients differ in whether they send those."""
    for field, value in message.ListFields():
        if field.full_name in OPERATING:
            continue
        if not has_classified_parts(field):
            yield prefix + field.name, value
        elif field.name == "follow_image":
            # It has a meaning although it is empty.
            yield prefix + field.name, True
        elif isinstance(value, Message):
            yield from _values(value, f"{prefix}{field.name}.")
        else:
            for index, part in enumerate(value):
                # An empty element has a meaning: an empty route takes the requests of all hosts.
                yield f"{prefix}{field.name}[{index}]", True
                yield from _values(part, f"{prefix}{field.name}[{index}].")


def _has_unknown_fields(message: Message) -> bool:
    known = type(message)()
    known.CopyFrom(message)
    known.DiscardUnknownFields()
    return known.ByteSize() != message.ByteSize()


def _what_runs(spec: ServiceSpec) -> ServiceSpec:
    def clear(message: Message) -> None:
        for field, value in message.ListFields():
            if field.full_name in OPERATING:
                message.ClearField(field.name)
            elif has_classified_parts(field):
                for part in _parts(value):
                    clear(part)

    copy = ServiceSpec()
    copy.CopyFrom(spec)
    clear(copy)
    return copy
