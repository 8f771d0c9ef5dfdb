"""The Go types of the objects in responses.py (moby api/types), for the templates of `inspect` and `info`.

The types of specs come from their protobuf descriptors, so a new setting needs no entry. Elsewhere, a field needs an
entry if JSON may omit it, or if it holds a struct, a map, a time or bytes.
"""

from collections.abc import Mapping
from functools import cache
from typing import Any

from google.protobuf.descriptor import Descriptor, FieldDescriptor

from flota.specs.docker_api.docker_json import FLAG_WORDS, json_paths
from flota.templates.times import duration, time
from flota.templates.typed import (
    EMBEDDED,
    Type,
    data,
    each_of,
    flag,
    map_of,
    number,
    pointer,
    slice_of,
    string_map,
    struct,
    text,
)
from flota.v1.specs_pb2 import ClusterSpec, ServiceSpec, TaskSpec
from flota.v1.types_pb2 import PortConfig

# The names that Go gives to the fields that every spec and every stored object embed.
_EMBEDDED = {"Annotations": EMBEDDED, "Meta": EMBEDDED}
_EMPTY = pointer(struct({}))
_DRIVER = struct({"Name": text, "Options": string_map})
_VERSION = struct({"Index": number})
_NAMED = {"Name": text, "Labels": string_map}
_HEAD = {"Version": _VERSION, **each_of(time, "CreatedAt UpdatedAt")}
_STRINGS = slice_of(text)
_GENERIC_RESOURCE = struct(
    {
        "NamedResourceSpec": pointer(struct(each_of(text, "Kind Value"))),
        "DiscreteResourceSpec": pointer(struct({"Kind": text, "Value": number})),
    }
)
# Message → the fields of Docker's struct that no protobuf field gives. A dict stands for a pointer to a struct.
_DOCKERS_FIELDS: Mapping[str, dict[str, Any]] = {
    "ServiceSpec": {
        "Mode": struct(
            {
                "Replicated": pointer(struct({"Replicas": pointer(number)})),
                "ReplicatedJob": pointer(struct(each_of(pointer(number), "MaxConcurrent TotalCompletions"))),
                **each_of(_EMPTY, "Global GlobalJob"),
            }
        )
    },
    "TaskSpec": {"Runtime": text, **each_of(_EMPTY, "PluginSpec NetworkAttachmentSpec")},
    "ContainerSpec": {"Isolation": text, "Privileges": each_of(_EMPTY, "CredentialSpec SELinuxContext AppArmor")},
    "ResourceRequirements": {"SwapBytes": pointer(number)},
    "Mount": {"Consistency": text, "BindOptions": {"Propagation": text, "ReadOnlyForceRecursive": flag}},
    "ConfigReference": {"Runtime": _EMPTY},
    "ClusterSpec": {"TaskDefaults": {}},
    "CaConfig": {"ExternalCAs": slice_of(text)},
}
# Fields that Docker holds by pointer, although their protobuf type does not say so.
_POINTERS = ("ContainerSpec.init", "ContainerSpec.stop_grace_period", "RestartPolicy.delay", "RestartPolicy.window")


def _message(descriptor: Descriptor) -> Type:
    """Return the struct for a message. Its fields are worked out when a template first reaches it."""
    if descriptor.name == "GenericResource":
        return _GENERIC_RESOURCE
    return lambda value: _struct_of(descriptor)(value)


@cache
def _struct_of(descriptor: Descriptor) -> Type:
    return _nested_struct(_tree_of(descriptor))


def _tree_of(descriptor: Descriptor) -> dict[str, Any]:
    """Return the types of a message's JSON keys. Keys that several fields share hold a dict."""
    extra = _DOCKERS_FIELDS.get(descriptor.name, {})
    tree = {key: dict(kind) if isinstance(kind, dict) else kind for key, kind in extra.items()}
    paths = list(json_paths(descriptor))
    shared = {path[0] for path, _ in paths if len(path) > 1}
    for (*outer, key), field in paths:
        inner = tree
        for name in outer:
            inner = inner.setdefault(name, {})
        if not outer and key in shared and field.message_type is not None:
            inner.setdefault(key, {}).update(_tree_of(field.message_type))
        else:
            inner[key] = _field(field)
    return tree


def _nested_struct(tree: Mapping[str, Any]) -> Type:
    fields = {key: pointer(_nested_struct(kind)) if isinstance(kind, dict) else kind for key, kind in tree.items()}
    return struct(fields, _EMBEDDED)


def _field(field: FieldDescriptor) -> Type:
    name, message = field.full_name.removeprefix("flota.v1."), field.message_type
    if message is not None and message.GetOptions().map_entry:
        return string_map
    if field.is_repeated:
        return slice_of(text if message is None else _message(message))
    if message is not None and message.name == "Duration":
        return pointer(duration) if name in _POINTERS else duration
    if message is not None:
        return pointer(_message(message))
    kind: Type = number
    if field.type == FieldDescriptor.TYPE_BYTES:
        kind = data
    elif field.type in (FieldDescriptor.TYPE_STRING, FieldDescriptor.TYPE_ENUM) or name in FLAG_WORDS:
        kind = text
    elif field.type == FieldDescriptor.TYPE_BOOL:
        kind = flag
    is_pointer = name in _POINTERS or (field.has_presence and kind is not text)
    return pointer(kind) if is_pointer else kind


def _object(fields: Mapping[str, Type]) -> Type:
    return struct({**_HEAD, **fields}, _EMBEDDED)


def _spec(fields: Mapping[str, Type]) -> Type:
    return struct({**_NAMED, **fields}, _EMBEDDED)


_SERVICE_SPEC = _message(ServiceSpec.DESCRIPTOR)
_PORTS = slice_of(_message(PortConfig.DESCRIPTOR))
_TLS_INFO = struct(each_of(text, "CertIssuerSubject CertIssuerPublicKey TrustRoot"))
_POOLS = slice_of(struct({**each_of(text, "Subnet IPRange Range Gateway"), "AuxiliaryAddresses": string_map}))

_SERVICE = _object(
    {
        "Spec": _SERVICE_SPEC,
        "PreviousSpec": pointer(_SERVICE_SPEC),
        "Endpoint": struct(
            {
                "Spec": struct({"Mode": text, "Ports": _PORTS}),
                "Ports": _PORTS,
                "VirtualIPs": slice_of(struct(each_of(text, "NetworkID Addr"))),
            }
        ),
        "UpdateStatus": pointer(
            struct(each_of(text, "State Message Failure") | each_of(pointer(time), "StartedAt CompletedAt"))
        ),
        "ServiceStatus": _EMPTY,
        "JobStatus": pointer(struct({"JobIteration": _VERSION, "LastExecution": time})),
    }
)
_TASK_NETWORK = _object(
    {
        "Spec": _spec({"DriverConfiguration": pointer(_DRIVER)}),
        "DriverState": _DRIVER,
        "IPAMOptions": pointer(struct({"Driver": _DRIVER, "Configs": _POOLS})),
    }
)
_TASK = _object(
    {
        **_NAMED,
        "Spec": _message(TaskSpec.DESCRIPTOR),
        "Slot": number,
        "NodeID": text,
        "Status": struct(
            {
                "Timestamp": time,
                **each_of(text, "State Message Err"),
                # ExitCode has no entry: its zero value would report success for a task that has no container.
                "ContainerStatus": pointer(
                    struct({"ContainerID": text, "OOMKilled": flag} | each_of(number, "PID LocalRestarts"))
                ),
                "PortStatus": struct({"Ports": _PORTS}),
            }
        ),
        "NetworksAttachments": slice_of(struct({"Network": _TASK_NETWORK, "Addresses": _STRINGS})),
        "GenericResources": slice_of(_GENERIC_RESOURCE),
        "JobIteration": pointer(_VERSION),
        "Volumes": _STRINGS,
    }
)
_NODE = _object(
    {
        "Spec": _spec({"ReservedFor": text}),
        "Description": struct(
            {
                "Platform": struct({}),
                "Resources": struct({"GenericResources": slice_of(_GENERIC_RESOURCE)}),
                "Engine": struct({"Labels": string_map}),
                "TLSInfo": _TLS_INFO,
                "WireGuard": text,
                "SystemReserveBytes": number,
                **each_of(_STRINGS, "CSIInfo Pressures NetworkDevices"),
            }
        ),
        "Status": struct(each_of(text, "State Message Addr")),
        "ManagerStatus": pointer(struct({"Leader": flag, **each_of(text, "Reachability Addr")})),
        "Usage": pointer(struct({"MeasuredAt": time})),
    }
)
_NETWORK = struct(
    {
        "Created": time,
        "IPAM": struct({"Options": string_map, "Config": _POOLS}),
        **each_of(map_of(struct({})), "Containers Services"),
        **each_of(string_map, "Options Labels"),
        "Peers": slice_of(struct({})),
    },
    {"ID": "Id"},
)
# Secrets and configs.
_FILE = _object({"Spec": _spec({"Data": data, **each_of(pointer(_DRIVER), "Driver Templating")})})
_VOLUME = struct({**each_of(string_map, "Labels Options Status"), **each_of(_EMPTY, "ClusterVolume")})
_IMAGE = struct(
    {
        "Config": struct(
            {
                **each_of(text, "User WorkingDir StopSignal"),
                **each_of(_STRINGS, "Env Cmd Entrypoint"),
                **each_of(map_of(struct({})), "ExposedPorts Volumes"),
                "Labels": string_map,
                "Healthcheck": _EMPTY,
            }
        )
    },
    {"ID": "Id"},
)
_CLUSTER = _object({"Spec": _message(ClusterSpec.DESCRIPTOR), "TLSInfo": _TLS_INFO})
_INFO = struct({"Swarm": struct({"Cluster": pointer(_CLUSTER), **each_of(number, "Nodes Managers")})})

KINDS: Mapping[str, Type] = {
    "service": _SERVICE,
    "task": _TASK,
    "node": _NODE,
    "network": _NETWORK,
    "secret": _FILE,
    "config": _FILE,
    "volume": _VOLUME,
    "image": _IMAGE,
    "info": _INFO,
}
