"""Converts specs to and from the JSON of Docker's API, driven by their protobuf descriptors.

A field's key is its name in CamelCase, and its type determines the form of its value, so a new field in the .proto file
appears in the API automatically. The tables below hold Docker's exceptions. Fields that Docker lacks get keys in the
same style.
"""

import base64
from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from functools import cache, lru_cache
from typing import Any, NamedTuple, Protocol

from google.protobuf.descriptor import Descriptor, FieldDescriptor
from google.protobuf.message import Message

from flota.specs.messages.enum_names import words, words_of
from flota.specs.networks.policy import inherit_allow
from flota.specs.settings.service import SERVICE_SETTINGS
from flota.specs.syntax.units import duration_message, nanoseconds_of
from flota.v1.auth_pb2 import flota_only
from flota.v1.types_pb2 import (
    ConfigReference,
    FileTarget,
    GenericResource,
    Mount,
    PortConfig,
    ResourceRequirements,
    SecretReference,
)

type Json = dict[str, Any]

# A pseudo-key: the nested message's fields are inlined into the parent object.
_HERE = "."
# Message.field → its JSON key, or a dotted path of nested keys. A field with an empty key is omitted from the JSON, or
# is converted elsewhere.
KEYS = {
    "ServiceSpec.task": "TaskTemplate", "ServiceSpec.update": "UpdateConfig",
    "ServiceSpec.rollback": "RollbackConfig", "ServiceSpec.endpoint": "EndpointSpec",
    "TaskSpec.container": "ContainerSpec", "TaskSpec.restart": "RestartPolicy",
    "ContainerSpec.tty": "TTY", "ContainerSpec.dns": "DNSConfig",
    # Credentials are sent in a header, and are never shown.
    "ContainerSpec.registry_auth": "",
    "ContainerSpec.no_new_privileges": "Privileges.NoNewPrivileges",
    "ContainerSpec.seccomp_unconfined": "Privileges.Seccomp.Mode",
    "SecretReference.secret_id": "SecretID", "ConfigReference.config_id": "ConfigID",
    "FileTarget.uid": "UID", "FileTarget.gid": "GID",
    # Docker's services have no devices, so these use the names from its container API.
    "Device.source": "PathOnHost", "Device.target": "PathInContainer", "Device.permissions": "CgroupPermissions",
    "PortConfig.host_address": "HostIp",
    "Mount.bind_nonrecursive": "BindOptions.NonRecursive",
    "Mount.bind_writable_below": "BindOptions.ReadOnlyNonRecursive",
    "Mount.bind_create_source": "BindOptions.CreateMountpoint", "Mount.volume_nocopy": "VolumeOptions.NoCopy",
    "Mount.volume_driver": "VolumeOptions.DriverConfig", "Mount.volume_node_affinity": "VolumeOptions.Affinity",
    # Docker's API has these only for standalone containers.
    "Mount.tmpfs_options": "", "NetworkAttachmentConfig.links": "",
    "ResourceRequirements.cpuset_mems": "",
    "ResourceRequirements.pids_limit": "Limits.Pids",
    # SwapBytes has another meaning: see `_shown_swap` and `_read_limits`.
    "ResourceRequirements.memory_swap_bytes": "",
    "Resources.nano_cpus": "NanoCPUs", "Resources.generic": "GenericResources",
    "NetworkAttachmentConfig.driver_options": "DriverOpts", "SpreadOver.descriptor": "SpreadDescriptor",
    "Platform.os": "OS", "HttpRoute.resolution": "",
    "ClusterSpec.ca": "CAConfig", "ClusterSpec.default_log_driver": "TaskDefaults.LogDriver",
    "ClusterSpec.encryption": _HERE, "EncryptionConfig.auto_lock_managers": "EncryptionConfig.AutoLockManagers",
    "ClusterSpec.dashboard": _HERE, "DashboardConfig.port": "DashboardPort", "DashboardConfig.route": "DashboardRoute",
    "DashboardConfig.sign_on": "DashboardSignOn", "CaConfig.signing_certificate": "", "CaConfig.signing_key": "",
}  # fmt: skip
# Clients may send these, but they are never shown.
_WRITE_ONLY = frozenset({"SignOnConfig.client_secret"})
# Fields that are shown even when empty. An entry that ends in a dot stands for all fields of that message.
ALWAYS = frozenset({
    "ServiceSpec.task", "ServiceSpec.endpoint", "TaskSpec.container", "TaskSpec.resources", "TaskSpec.placement",
    "TaskSpec.force_update", "RestartPolicy.max_attempts", "UpdateConfig.parallelism", "UpdateConfig.max_failure_ratio",
    "PortConfig.target_port",
    "Ulimit.", "Device.", "FileTarget.", "SecretReference.", "ConfigReference.", "Platform.", "SpreadOver.",
    "Annotations.", "Dependency.",
    "EndpointSpec.mode", "Mount.type", "PortConfig.protocol", "PortConfig.publish_mode", "RestartPolicy.condition",
    "RouteCondition.kind", "Schedule.overlap", "UpdateConfig.failure_action", "UpdateConfig.order",
    "ClusterSpec.raft", "ClusterSpec.dispatcher", "ClusterSpec.ca", "ClusterSpec.encryption", "DispatcherConfig.",
    "RaftConfig.snapshot_interval", "RaftConfig.keep_old_snapshots", "RaftConfig.log_entries_for_slow_followers",
    "CaConfig.node_cert_expiry", "CaConfig.force_rotate", "EncryptionConfig.auto_lock_managers", "AcmeConfig.email",
    "RequiredSignature.",
})  # fmt: skip
# Boolean fields that the API represents as strings. An empty string means false.
FLAG_WORDS = {
    "ContainerSpec.seccomp_unconfined": {"default": False, "unconfined": True},
    "Mount.volume_node_affinity": {"node": True},
}
# Message fields that are set whenever the client sends them, even empty. Others are set only if non-empty.
KEPT_EMPTY = frozenset({
    "ServiceSpec.follow_image", "ClusterSpec.acme",
    "ServiceSpec.update", "ServiceSpec.rollback", "ServiceSpec.endpoint", "TaskSpec.container", "TaskSpec.restart",
    "ContainerSpec.healthcheck", "SecretReference.file", "ConfigReference.file", "PlacementPreference.spread",
})  # fmt: skip
# The fields that identify an item of a list across updates.
_IDENTITY = {
    "Mount": ("type", "target"),
    "NetworkAttachmentConfig": ("target",),
    "PortConfig": ("protocol", "target_port", "published_port", "publish_mode"),
}
# Docker's server treats 0 as "the default" here.
ZERO_IS_DEFAULT = frozenset({"HealthConfig", "UpdateConfig.monitor", "RaftConfig", "DispatcherConfig", "CaConfig"})
_OF_HOSTS = [each for each in SERVICE_SETTINGS if each.host_config]
PORTS = range(1 << 16)
_UNLIMITED = -1
_INT64 = range(-(1 << 63), 1 << 63)
_RANGES = {
    FieldDescriptor.TYPE_INT32: range(-(1 << 31), 1 << 31),
    FieldDescriptor.TYPE_UINT32: range(1 << 32),
    FieldDescriptor.TYPE_UINT64: range(1 << 64),
}


class Given(Protocol):
    """A JSON object that a client sent. Its accessors reject a value of the wrong type, and report its path."""

    def has(self, name: str) -> bool: ...
    def raw(self, name: str) -> Any: ...
    def text(self, name: str) -> str: ...
    def data(self, name: str) -> bytes: ...
    def flag(self, name: str) -> bool: ...
    def number(self, name: str, allowed: range = ...) -> int: ...
    def ratio(self, name: str) -> float: ...
    def texts(self, name: str) -> list[str]: ...
    def labels(self, name: str) -> dict[str, str]: ...
    def one_of(self, name: str, choices: Mapping[str, int]) -> int: ...
    def part(self, name: str) -> Given: ...
    def parts(self, name: str) -> list[Any]: ...


class _Field(NamedTuple):
    """One field of a message, and its place in the JSON."""

    name: str
    outer: tuple[str, ...]
    key: str
    # Shown even when empty.
    always: bool
    show: Callable[[Any], Any]
    is_part: bool
    is_write_only: bool
    descriptor: FieldDescriptor


def to_json(message: Message) -> Json:
    """A spec, or a part of one, as the API shows it."""
    if isinstance(message, GenericResource):
        return _amount(message)
    shape: Json = {}
    for field in _shown_fields(message.DESCRIPTOR, tuple([field.name for field, _ in message.ListFields()])):
        value = field.show(getattr(message, field.name))
        if value == {} and not field.always and _name(field.descriptor) not in KEPT_EMPTY:
            continue
        inner = shape
        for key in field.outer:
            inner = inner.setdefault(key, {})
        if field.key == _HERE:
            shape |= value
        elif field.is_part:
            # Other fields may be in the same object.
            inner.setdefault(field.key, {}).update(value)
        else:
            inner[field.key] = value
    if isinstance(message, ResourceRequirements) and message.memory_swap_bytes:
        shape["SwapBytes"] = _shown_swap(message)
    return shape


@lru_cache(maxsize=1024)
def _shown_fields(descriptor: Descriptor, set_fields: tuple[str, ...]) -> tuple[_Field, ...]:
    """The fields to show. A spec sets few of its many fields, and most specs of a listing set the same ones."""
    return tuple(one for one in _fields(descriptor) if (one.always or one.name in set_fields) and not one.is_write_only)


def _shown_swap(resources: ResourceRequirements) -> int:
    """Return Docker's SwapBytes: the swap on top of the memory limit. A spec stores their sum, as Compose does."""
    total = resources.memory_swap_bytes
    return total if total == _UNLIMITED else total - resources.limits.memory_bytes


def _read_limits(given: Given, resources: ResourceRequirements) -> None:
    """Convert Docker's limits. SwapBytes 0 is no swap, MemorySwappiness -1 the kernel's default, Pids -1 no limit."""
    if resources.pids_limit == _UNLIMITED:
        resources.pids_limit = 0
    if given.has("SwapBytes"):
        limit = max(resources.limits.memory_bytes, 0)
        swap = given.number("SwapBytes", range(_UNLIMITED, _INT64.stop - limit))
        resources.memory_swap_bytes = swap if swap == _UNLIMITED else limit + swap
    if resources.memory_swappiness == -1:
        resources.ClearField("memory_swappiness")


@cache
def _fields(descriptor: Descriptor) -> tuple[_Field, ...]:
    """The fields in the JSON, except a service's mode, which is one of four messages."""
    return tuple(
        _Field(
            field.name,
            tuple(outer),
            key,
            _is_always_shown(field),
            _formatter(field),
            _is_part(field),
            _name(field) in _WRITE_ONLY,
            field,
        )
        for field in descriptor.fields
        if not (field.containing_oneof is not None and field.containing_oneof.name == "mode")
        for *outer, key in [_keys(field)]
        if key
    )


def json_paths(descriptor: Descriptor) -> Iterator[tuple[tuple[str, ...], FieldDescriptor]]:
    """Yield each field that a message's JSON can show, with its path of keys."""
    for field in _fields(descriptor):
        if field.key == _HERE and field.descriptor.message_type is not None:
            yield from json_paths(field.descriptor.message_type)
        elif not field.is_write_only:
            yield (*field.outer, field.key), field.descriptor


def _keys(field: FieldDescriptor) -> list[str]:
    key = _HERE if field.name == "annotations" else KEYS.get(_name(field))
    if key is not None:
        return [key] if key == _HERE else key.split(".")
    first, *others = (part.capitalize() for part in field.name.split("_"))
    if _owner(field) == "Mount" and first.lower() in words(Mount.Type):
        # Docker nests the options of each mount type in a separate object: volume_lease is VolumeOptions.Lease.
        return [f"{first}Options", "".join(others)]
    return ["".join([first, *others])]


def _name(field: FieldDescriptor) -> str:
    """Message.field"""
    return field.full_name.removeprefix("flota.v1.")


def _owner(field: FieldDescriptor) -> str:
    return _name(field).partition(".")[0]


def _is_always_shown(field: FieldDescriptor) -> bool:
    return field.name == "annotations" or _name(field) in ALWAYS or f"{_owner(field)}." in ALWAYS


def _is_map(field: FieldDescriptor) -> bool:
    return field.message_type is not None and field.message_type.GetOptions().map_entry


def _is_duration(field: FieldDescriptor) -> bool:
    return field.message_type is not None and field.message_type.full_name == "google.protobuf.Duration"


def _is_part(field: FieldDescriptor) -> bool:
    """Whether the field is a nested JSON object."""
    return field.message_type is not None and not field.is_repeated and not _is_duration(field)


def _formatter(field: FieldDescriptor) -> Callable[[Any], Any]:
    name = _name(field)
    if _is_map(field):
        return dict
    if _is_duration(field):
        return nanoseconds_of
    if field.message_type is not None:
        return (lambda items: [to_json(item) for item in items]) if field.is_repeated else to_json
    if field.enum_type is not None:
        known = {value: word for word, value in words_of(field.enum_type).items()}
        return lambda value: known.get(value, str(value))
    if name in FLAG_WORDS:
        [word] = [word for word, value in FLAG_WORDS[name].items() if value]
        return lambda value: word
    if field.type == FieldDescriptor.TYPE_BYTES:
        return lambda value: base64.b64encode(value).decode()
    if field.cpp_type == FieldDescriptor.CPPTYPE_FLOAT:
        return lambda value: round(value, 6)
    return list if field.is_repeated else lambda value: value


def from_json(given: Given, message: Message) -> None:
    """Fill `message` from a client's JSON. Raises the errors of the accessors of `given`."""
    if isinstance(message, GenericResource):
        _read_amount(given, message)
        return
    for field in _fields(message.DESCRIPTOR):
        here = given
        for key in field.outer:
            here = here.part(key)
        if field.key == _HERE:
            from_json(given, part := getattr(message, field.name))
            if field.name != "annotations" and not part.ByteSize():
                message.ClearField(field.name)
        elif here.has(field.key):
            _read(here, field.key, message, field.descriptor)
    if isinstance(message, Mount) and not given.text("Type"):
        message.type = Mount.TYPE_VOLUME
    elif isinstance(message, ResourceRequirements):
        _read_limits(given, message)
    elif isinstance(message, SecretReference) and not given.has("File"):
        message.file.CopyFrom(_target(message.secret_name))
    elif isinstance(message, ConfigReference) and not given.has("File"):
        message.file.CopyFrom(_target(message.config_name))


def _read(given: Given, key: str, message: Any, field: FieldDescriptor) -> None:
    name, target = _name(field), getattr(message, field.name)
    if _is_map(field):
        target.update(given.labels(key))
    elif _is_duration(field):
        if (nanoseconds := given.number(key)) or not ZERO_IS_DEFAULT & {name, _owner(field)}:
            target.CopyFrom(duration_message(nanoseconds))
    elif field.message_type is not None and field.is_repeated:
        for item in given.parts(key):
            from_json(item, target.add())
    elif field.message_type is not None:
        from_json(given.part(key), target)
        if name in KEPT_EMPTY:
            target.SetInParent()
        elif not target.ByteSize():
            message.ClearField(field.name)
    elif field.is_repeated:
        target.extend(given.texts(key))
    else:
        setattr(message, field.name, _scalar(given, key, field))


def read_host_config(given: Given, spec: Message) -> None:
    """Copy the settings that a container's HostConfig shares with services into a service spec."""
    for each in _OF_HOSTS:
        # Skip empty lists, which clients send for unused options. Reading one would mark its parent message as set.
        if given.raw(each.host_config) not in (None, []):
            message, name = each.place(spec)
            _read(given, each.host_config, message, message.DESCRIPTOR.fields_by_name[name])


def shown_host_config(spec: Message) -> Json:
    """Return the HostConfig fields that come from a service spec, as `docker inspect` shows them."""
    return {
        each.host_config: _formatter(message.DESCRIPTOR.fields_by_name[name])(getattr(message, name))
        for each in _OF_HOSTS
        for message, name in [each.place(spec)]
    }


def _scalar(given: Given, key: str, field: FieldDescriptor) -> Any:
    if field.enum_type is not None:
        return given.one_of(key, words_of(field.enum_type))
    if _name(field) in FLAG_WORDS:
        return bool(given.one_of(key, FLAG_WORDS[_name(field)]))
    match field.cpp_type:
        case FieldDescriptor.CPPTYPE_STRING:
            return given.data(key) if field.type == FieldDescriptor.TYPE_BYTES else given.text(key)
        case FieldDescriptor.CPPTYPE_BOOL:
            return given.flag(key)
        case FieldDescriptor.CPPTYPE_FLOAT | FieldDescriptor.CPPTYPE_DOUBLE:
            return given.ratio(key)
    return given.number(key, PORTS if field.name.endswith("port") else _RANGES.get(field.type, _INT64))


def keep_ours(given: Given, asked: Message, stored: Message) -> None:
    """Preserve the fields that Docker's clients do not know, and therefore drop in an update.

    `given` is the request's JSON, and `asked` is the spec parsed from it. Each `(flota_only)` field that `given` omits
    is copied from `stored` into `asked`.
    """
    set_fields = {field.name for field, _ in stored.ListFields()}
    for field in _fields(stored.DESCRIPTOR):
        if field.name not in set_fields:
            continue
        here = given
        for key in field.outer:
            here = here.part(key)
        name, value = _name(field.descriptor), getattr(stored, field.name)
        if field.key == _HERE:
            keep_ours(given, getattr(asked, field.name), value)
        elif field.descriptor.GetOptions().Extensions[flota_only]:
            if not here.has(field.key):
                _copy(asked, field.descriptor, value)
        elif field.is_part:
            if name not in KEPT_EMPTY or here.has(field.key):
                keep_ours(here.part(field.key), getattr(asked, field.name), value)
        elif field.descriptor.message_type is not None and field.descriptor.message_type.name in _IDENTITY:
            _keep_in_items(here.parts(field.key), getattr(asked, field.name), value)


def _keep_in_items(given: Iterable[Given], asked: Iterable[Message], stored: Iterable[Message]) -> None:
    before: dict[tuple[object, ...], list[Message]] = {}
    for item in stored:
        before.setdefault(_identity(item), []).append(item)
    # `given` has no networks when an old client sends them outside of TaskTemplate.
    for raw, item in zip(given, asked, strict=False):
        # Items that Docker cannot distinguish are matched by position.
        if same := before.get(_identity(item)):
            former = same.pop(0)
            keep_ours(raw, item, former)
            if isinstance(item, Mount) and isinstance(former, Mount):
                item.tmpfs_options[:] = former.tmpfs_options


def keep_allow_lists(asked: Sequence[PortConfig], stored: Sequence[PortConfig]) -> None:
    """Keep the `allow` list of a port whose number or mode has changed, which `keep_ours` cannot match."""
    before, after = set(map(_identity, stored)), set(map(_identity, asked))
    new = [port for port in asked if _identity(port) not in before]
    inherit_allow(new, [port for port in stored if _identity(port) not in after])


def _identity(item: Message) -> tuple[object, ...]:
    return tuple(getattr(item, name) for name in _IDENTITY[item.DESCRIPTOR.name])


def _copy(message: Any, field: FieldDescriptor, value: Any) -> None:
    if field.is_repeated:
        getattr(message, field.name).extend(value)
    elif field.message_type is not None:
        getattr(message, field.name).CopyFrom(value)
    else:
        setattr(message, field.name, value)


def _target(name: str) -> FileTarget:
    """The default target of a secret or config: world-readable."""
    return FileTarget(name=name, uid="0", gid="0", mode=0o444)


def _amount(resource: GenericResource) -> Json:
    if resource.name:
        return {"NamedResourceSpec": {"Kind": resource.kind, "Value": resource.name}}
    return {"DiscreteResourceSpec": {"Kind": resource.kind, "Value": resource.count}}


def _read_amount(given: Given, resource: GenericResource) -> None:
    named, counted = given.part("NamedResourceSpec"), given.part("DiscreteResourceSpec")
    if given.has("NamedResourceSpec"):
        resource.kind, resource.name = named.text("Kind"), named.text("Value")
    else:
        resource.kind, resource.count = counted.text("Kind"), counted.number("Value")
