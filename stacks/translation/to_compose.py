"""Converts specs back to the tree of a Compose file, for `stack export` and for showing changes as Compose keys.

Default values are omitted. `unsupported` lists the fields that Compose lacks.
"""

from collections.abc import Iterable, Mapping
from itertools import dropwhile
from typing import Any

from flota.specs.access.ownership import TAKEN_OVER
from flota.specs.messages.enum_names import word
from flota.specs.services.hooks import HOOKS
from flota.specs.services.task_images import variants_of
from flota.specs.settings.mount import MOUNT_SETTINGS
from flota.specs.settings.service import SERVICE_SETTINGS
from flota.specs.syntax.devices import format_device
from flota.specs.syntax.mounts import format_short_tmpfs
from flota.specs.syntax.ports import ALLOW, INTERFACE, PROXY_PROTOCOL
from flota.specs.syntax.security_options import written
from flota.specs.versions import ACTIVATED, OBJECT
from flota.stacks.extension import extension_tree
from flota.stacks.fields import EXTENSION, keys_of, merged
from flota.stacks.late_keys import THROTTLES
from flota.stacks.translation.names import IMAGE, NAMESPACE, RESTARTS
from flota.stacks.translation.ordering import CONDITIONS
from flota.v1.specs_pb2 import ContainerSpec, Hook, NetworkSpec, ServiceSpec, TaskSpec
from flota.v1.types_pb2 import (
    FileTarget,
    Mount,
    PortConfig,
    Resources,
)

type Tree = dict[str, Any]

_OWN_LABELS = (NAMESPACE, IMAGE, OBJECT, ACTIVATED, TAKEN_OVER, RESTARTS)
_CONDITION_WORDS = {number: word for word, number in CONDITIONS.items()}


def some(**values: Any) -> Tree:
    """The fields that are not empty."""
    return {key: value for key, value in values.items() if value not in (None, "", [], {}, False)}


def own_labels(labels: Mapping[str, str]) -> dict[str, str]:
    """Labels set by the user."""
    return {key: value for key, value in labels.items() if key not in _OWN_LABELS}


def short_name(stack: str, name: str) -> str:
    """The name within the stack."""
    return name.removeprefix(f"{stack}_")


def service_tree(spec: ServiceSpec, stack: str, networks: Mapping[str, str], volumes: Mapping[str, str]) -> Tree:
    """Convert a service to Compose. `networks` and `volumes` map network targets and volume names to Compose keys."""
    container = spec.task.container
    key = short_name(stack, spec.annotations.name)
    # Only the short form has options. The tmpfs mounts after such a mount use it too, which keeps their order.
    tail = dropwhile(lambda mount: not mount.tmpfs_options, container.mounts)
    short = [mount for mount in tail if mount.type == Mount.TYPE_TMPFS]
    others = _container(container) | some(
        cpu_shares=spec.task.resources.cpu_shares,
        cpuset=spec.task.resources.cpuset_cpus,
        deploy=_deploy(spec),
        logging=some(options=dict(spec.task.log_driver.options)),
        networks=_networks(spec.task, key, networks),
        ports=[_port(port) for port in spec.endpoint.ports],
        volumes=[_mount(mount, volumes) for mount in container.mounts if mount not in short],
        tmpfs=list(map(format_short_tmpfs, short)),
        depends_on={
            short_name(stack, each.service): {"condition": _CONDITION_WORDS[each.condition]} for each in spec.depends_on
        },
    )
    tree = merged(keys_of(SERVICE_SETTINGS, spec), others) | some(**{EXTENSION: extension_tree(spec)})
    if list(container.healthcheck.test) == ["NONE"]:
        tree["healthcheck"] = {"disable": True}
    if container.no_entrypoint and not container.command:
        tree["entrypoint"] = []
    platforms = spec.task.placement.platforms
    if len(platforms) == 1:
        tree["platform"] = f"{platforms[0].os}/{platforms[0].architecture}".rstrip("/")
    return tree


def unsupported(spec: ServiceSpec) -> list[str]:
    """The fields of a service that Compose lacks."""
    found = []
    if spec.task.force_update:
        found.append("it was updated with --force")
    if others := sorted({one.architecture for one in variants_of(spec.task)}):
        found.append(f"it has other images for {', '.join(others)}")
    return found


# --- containers -------------------------------------------------------------------------------------------------------


def _container(container: ContainerSpec) -> Tree:
    variables = (each.partition("=") for each in container.env)
    return {"image": container.image} | some(
        blkio_config=some(
            **{
                key: [{"path": one.device, "rate": one.rate} for one in container.throttles if one.kind == kind]
                for key, kind in THROTTLES.items()
            }
        ),
        cgroup=container.cgroup or ("private" if container.private_cgroup else ""),
        device_cgroup_rules=list(container.device_rules),
        cap_add=list(container.capability_add),
        cap_drop=list(container.capability_drop),
        environment={name: value if equals else None for name, equals, value in variables},
        extra_hosts=[
            f"{name}={address}" for line in container.hosts for address, *names in [line.split()] for name in names
        ],
        devices=[format_device(each) for each in container.devices],
        healthcheck=some(test=list(container.healthcheck.test)),
        labels=own_labels(container.labels),
        security_opt=written(container),
        secrets=[_reference(each.secret_name, each.file) for each in container.secrets],
        configs=[_reference(each.config_name, each.file) for each in container.configs],
        ulimits={
            each.name: each.soft if each.soft == each.hard else {"soft": each.soft, "hard": each.hard}
            for each in container.ulimits
        },
        **{kind: [_hook(each) for each in getattr(container, kind)] for kind in HOOKS},
    )


def _hook(hook: Hook) -> Tree:
    return some(
        command=list(hook.command),
        user=hook.user,
        working_dir=hook.dir,
        environment=dict(each.partition("=")[::2] for each in hook.env if "=" in each),
        privileged=hook.privileged,
        image=hook.image,
        per_replica=hook.per_replica,
    )


def _reference(name: str, file: FileTarget) -> Tree:
    return {"source": name, "target": file.name} | some(
        uid=file.uid if file.uid != "0" else None,
        gid=file.gid if file.gid != "0" else None,
        mode=f"{file.mode:04o}" if file.mode != 0o444 else None,
    )


def _mount(mount: Mount, volumes: Mapping[str, str]) -> Tree:
    kind = word(Mount.Type, mount.type)
    source = volumes.get(mount.source, mount.source) if kind == "volume" else mount.source
    recursive = "disabled" if mount.bind_nonrecursive else "writable" if mount.bind_writable_below else None
    # The labels of the stack's own volumes are under the top-level `volumes`.
    labels = {} if NAMESPACE in mount.volume_labels else own_labels(mount.volume_labels)
    others = some(type=kind, source=source, bind=some(recursive=recursive), volume=some(labels=labels))
    return merged(keys_of(MOUNT_SETTINGS, mount), others)


def volume_tree(mount: Mount, key: str, stack: str) -> Tree:
    """The entry under volumes: for a mount, with the name `key` in the file."""
    if mount.volume_labels.get(NAMESPACE) != stack:
        return {"external": True} | some(name=mount.source if mount.source != key else None)
    return some(
        name=mount.source if mount.source != f"{stack}_{key}" else None,
        driver=mount.volume_driver.name,
        driver_opts=dict(mount.volume_driver.options),
        labels=own_labels(mount.volume_labels),
    )


# --- networks, ports, deploy ------------------------------------------------------------------------------------------


def _networks(task: TaskSpec, key: str, networks: Mapping[str, str]) -> Tree:
    tree: Tree = {}
    for attachment in task.networks:
        entry = some(
            aliases=[alias for alias in attachment.aliases if alias != key],
            driver_opts=dict(attachment.driver_options),
        )
        for address in attachment.addresses:
            entry["ipv6_address" if ":" in address else "ipv4_address"] = address
        tree[networks.get(attachment.target, attachment.target)] = entry
    return {} if tree == {"default": {}} else tree


def _port(port: PortConfig) -> Tree:
    return {
        "target": port.target_port,
        "protocol": word(PortConfig.Protocol, port.protocol),
        "mode": word(PortConfig.PublishMode, port.publish_mode),
    } | some(
        published=str(port.published_port or ""),
        host_ip=port.host_address,
        name=port.name,
        **{
            ALLOW: list(port.allow),
            INTERFACE: port.interface,
            PROXY_PROTOCOL: word(PortConfig.ProxyProtocol, port.proxy_protocol) if port.proxy_protocol else "",
        },
    )


def _deploy(spec: ServiceSpec) -> Tree:
    mode = spec.WhichOneof("mode") or "replicated"
    tree = some(
        mode=mode.replace("_", "-") if mode != "replicated" else None,
        labels=own_labels(spec.annotations.labels),
        placement=some(
            constraints=list(spec.task.placement.constraints),
            preferences=[{"spread": each.spread.descriptor} for each in spec.task.placement.preferences],
        ),
        resources=some(
            limits=_generic(spec.task.resources.limits), reservations=_generic(spec.task.resources.reservations)
        ),
    )
    if mode == "replicated":
        tree["replicas"] = spec.replicated.replicas if spec.replicated.HasField("replicas") else 1
    elif mode == "replicated_job":
        tree["replicas"] = spec.replicated_job.total_completions
    return tree


def _generic(resources: Resources) -> Tree:
    return some(
        generic_resources=[
            {"discrete_resource_spec": {"kind": each.kind, "value": each.count}} for each in resources.generic
        ]
    )


def network_tree(spec: NetworkSpec, key: str, stack: str) -> Tree:
    """A network of the stack, with the name `key` in the file."""
    return some(
        name=spec.annotations.name if spec.annotations.name != f"{stack}_{key}" else None,
        driver=spec.driver.name if spec.driver.name not in ("", "overlay") else None,
        driver_opts=dict(spec.driver.options),
        internal=spec.internal,
        attachable=spec.attachable,
        enable_ipv6=spec.ipv6_enabled,
        labels=own_labels(spec.annotations.labels),
        ipam=some(
            config=[
                some(subnet=each.subnet, ip_range=each.range, gateway=each.gateway, aux_addresses=dict(each.reserved))
                for each in spec.ipam
            ]
        ),
    )


def mounts_of(services: Iterable[ServiceSpec]) -> Iterable[Mount]:
    """All mounts of named volumes."""
    for spec in services:
        for mount in spec.task.container.mounts:
            if mount.type == Mount.TYPE_VOLUME and mount.source:
                yield mount
