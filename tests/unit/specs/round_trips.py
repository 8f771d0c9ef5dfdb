"""Checks that a spec survives a round trip through a Compose file and through Docker's API."""

import json

from google.protobuf.message import Message

from flota.cli.commands.service_create import create
from flota.cli.service.flags import spec_of_flags
from flota.docker_api.translation import requests
from flota.docker_api.translation.fields import Fields
from flota.specs.defaults import with_defaults
from flota.specs.docker_api import responses, shown_spec
from flota.specs.docker_api.docker_json import keep_ours
from flota.stacks.compose.writing import to_yaml
from flota.stacks.translation.exporting import export
from flota.v1.objects_pb2 import Cluster, Network
from flota.v1.specs_pb2 import ClusterSpec, NetworkSpec
from flota.v1.types_pb2 import Annotations
from tests.unit.stacks.helpers import stack

# The keys of Docker's ServiceSpec and swarm Spec. Docker clients drop all other keys when they update a spec.
DOCKERS_KEYS = """
    Aliases Architecture Args AutoLockManagers BindOptions CAConfig CapabilityAdd CapabilityDrop Command Condition
    ConfigID ConfigName Configs Constraints ContainerSpec CreateMountpoint DNSConfig Delay Dir DiscreteResourceSpec
    Dispatcher DriverConfig DriverOpts ElectionTick EncryptionConfig EndpointSpec Env FailureAction File ForceRotate
    ForceUpdate GID GenericResources Global GlobalJob Groups Hard Healthcheck HeartbeatPeriod HeartbeatTick Hostname
    Hosts Image ImageOptions Init Interval KeepOldSnapshots Kind Labels Limits LogDriver LogEntriesForSlowFollowers
    MaxAttempts MaxConcurrent MaxFailureRatio MaxReplicas MemoryBytes MemorySwappiness Mode Monitor Mounts Name
    Nameservers NanoCPUs Networks NoCopy NoNewPrivileges NodeCertExpiry NonRecursive OS OomScoreAdj OpenStdin Options
    Orchestration Order Parallelism Pids Placement Platforms Ports Preferences Privileges Propagation Protocol
    PublishMode PublishedPort Raft ReadOnly ReadOnlyNonRecursive Replicas Replicated ReplicatedJob Reservations
    Resources RestartPolicy Retries RollbackConfig Runtime Search Seccomp SecretID SecretName Secrets SizeBytes
    SnapshotInterval Soft Source Spread SpreadDescriptor StartInterval StartPeriod StopGracePeriod StopSignal Subpath
    SwapBytes Sysctls TTY Target TargetPort TaskDefaults TaskHistoryRetentionLimit TaskTemplate Test Timeout
    TmpfsOptions TotalCompletions Type UID Ulimits UpdateConfig User Value VolumeOptions Window
""".split()  # noqa: SIM905

# The API must never show these; test_settings.py checks that.
CREDENTIALS = (
    "task.container.registry_auth",
    "dashboard.sign_on.client_secret",
    "ca.signing_certificate",
    "ca.signing_key",
)


def values(message, prefix=""):
    """The path and value of each field that is set. The entries of a list have the same path."""
    found = set()
    for field, value in message.ListFields():
        path = prefix + field.name
        if not has_parts(field):
            items = value.items() if is_map(field) else value if field.is_repeated else [value]
            found |= {(path, str(item)) for item in items}
        else:
            # This message has a meaning even when it is empty.
            found |= {(path, "")} if path == "follow_image" else set()
            for part in [value] if isinstance(value, Message) else value:
                found |= values(part, f"{path}.")
    return found


def is_map(field):
    return field.message_type is not None and field.message_type.GetOptions().map_entry


def has_parts(field):
    kind = field.message_type
    return kind is not None and kind.full_name.startswith("flota.") and not is_map(field) and bool(kind.fields)


def over_the_wire(shape):
    return Fields(json.loads(json.dumps(shape)))


def words(flag, example):
    return [flag] if example is None else [f"{flag}={example}"]


def created(*argv):
    flags = create.make_context("create", ["--name", "s_web", *argv, "busybox"]).params
    return spec_of_flags(flags.pop("image"), flags.pop("arguments"), flags)


def exported(spec):
    other = with_defaults(created("--name", "s_db"))
    network = Network(id="back", spec=NetworkSpec(annotations=Annotations(name="back")))
    return export("s", [with_defaults(spec), other], {"back": network}, {})


def check_compose_file(spec):
    first = exported(spec)
    assert first.warnings == []
    name = spec.annotations.name
    [deployed] = [one for one in stack(to_yaml(first.tree)).services if one.annotations.name == name]
    # A stack adds its labels, its default network and the service's alias.
    added = values(with_defaults(deployed)) - values(with_defaults(spec))
    assert values(with_defaults(spec)) - values(with_defaults(deployed)) == set()
    assert all(path.endswith("labels") or path.startswith("task.networks.") for path, _ in added), added
    return first.tree["services"][name.removeprefix("s_")]


def shown_in_api(spec):
    if isinstance(spec, ClusterSpec):
        return responses.cluster(Cluster(spec=spec))["Spec"]
    return shown_spec.service_spec(spec)


def read_from_api(spec_type, given):
    return requests.cluster_spec(given) if spec_type is ClusterSpec else requests.service_spec(given)


def through_api(spec):
    return read_from_api(type(spec), over_the_wire(shown_in_api(spec)))


def as_docker_sends_it(shape, parent=""):
    if isinstance(shape, list):
        return [as_docker_sends_it(one) for one in shape]
    if not isinstance(shape, dict) or parent in ("Labels", "Options", "DriverOpts", "Sysctls"):
        return shape
    return {key: as_docker_sends_it(value, key) for key, value in shape.items() if key in DOCKERS_KEYS}


def check_api(spec):
    """The API shows and reads the spec, and a Docker client that reads and writes it loses nothing."""
    # The API always shows a limit of the task history.
    added = {("orchestration.task_history_retention_limit", "5")}
    assert values(through_api(spec)) - added == {one for one in values(spec) if one[0] not in CREDENTIALS}
    sent = over_the_wire(as_docker_sends_it(shown_in_api(spec)))
    updated_spec = read_from_api(type(spec), sent)
    keep_ours(sent, updated_spec, spec)
    assert values(updated_spec) - added == values(spec)
