"""Converts a Compose service to the ContainerSpec of its tasks."""

import posixpath
from collections.abc import Mapping
from itertools import filterfalse
from typing import Any

from flota.specs.findings import Finding, Severity
from flota.specs.rules.templates import escaped, is_foreign_template
from flota.specs.services.hooks import HOOKS
from flota.specs.syntax.devices import parse_device
from flota.specs.syntax.mounts import parse_short_tmpfs
from flota.specs.syntax.security_options import security_options
from flota.stacks.compose.canonical.entries import is_described_device
from flota.stacks.compose.canonical.mounts import mount_of
from flota.stacks.compose.invalid_values import leave_out
from flota.stacks.compose.limits import count_templates
from flota.stacks.compose.tree import Map, SourceLocation
from flota.stacks.translation.names import NAMESPACE, labels, object_name
from flota.v1.specs_pb2 import ContainerSpec, Hook
from flota.v1.types_pb2 import FileTarget, HealthConfig, Mount, Platform, Ulimit

# Kernel architecture names → Docker's names.
_ARCHITECTURES = {"x86_64": "amd64", "aarch64": "arm64"}


class Containers:
    """Creates the container specs of one stack's services."""

    def __init__(self, stack: str, tree: Map, warnings: list[str]) -> None:
        self._stack = stack
        self._tree = tree
        self._warnings = warnings

    def container(self, name: str, service: Map, location: SourceLocation) -> ContainerSpec:
        """The container of a service. Raises ComposeError."""
        count_templates([service.get(key) for key in ("environment", "hostname", "volumes", *HOOKS)], location.place)
        container = ContainerSpec(
            image=service["image"],
            labels=labels(self._stack, service.get("labels")),
            env=[self._variable(name, key, value) for key, value in service.get("environment", {}).items()],
            hosts=[_host_line(text) for text in service.get("extra_hosts", ())],
        )
        container.capability_add.extend(dict.fromkeys(map(_capability, service.get("cap_add", ()))))
        container.capability_drop.extend(dict.fromkeys(map(_capability, service.get("cap_drop", ()))))
        security_options(service.get("security_opt", ())).apply(container)
        _set_ulimits(container, service.get("ulimits", {}))
        container.devices.extend(map(parse_device, filterfalse(is_described_device, service.get("devices", ()))))
        self._set_mounts(container, name, service, location)
        _drop_hidden_tmpfs(container, service, location)
        self._set_files(container, service)
        for kind in HOOKS:
            getattr(container, kind).extend(map(_hook, service.get(kind, ())))
        return container

    def _variable(self, service: str, key: str, value: str | None) -> str:
        if value is None:
            return key
        # Compose does not expand templates, so a file may contain an unescaped template meant for the application.
        if is_foreign_template(value):
            text = f"{key} is not a template of flota, so it is passed as written"
            self._warnings.append(Finding(text, Severity.HINT, service=service))
            value = escaped(value)
        return f"{key}={value}"

    def _set_mounts(self, container: ContainerSpec, name: str, service: Map, location: SourceLocation) -> None:
        for entry in service.get("volumes", []):
            mount = mount_of(entry)
            if mount.type == Mount.TYPE_VOLUME and mount.source in self._tree.get("volumes", {}):
                self._set_volume(mount)
            elif mount.type == Mount.TYPE_VOLUME and not (mount.source or mount.read_only or "pre_start" in service):
                # It declares its files disposable, unlike in Compose. A pre_start step often uses one to pass files.
                effect = "so an update does not keep its data (to keep it, give the volume a name)"
                text = f"each task gets a new anonymous volume at {mount.target}, {effect}"
                summary = f"each task gets a new anonymous volume at these paths, {effect}"
                self._warnings.append(
                    Finding(text, Severity.NOTE, service=name, key="volumes", summary=summary, item=mount.target)
                )
            container.mounts.append(mount)
        for text in service.get("tmpfs", ()):
            mount, unknown = parse_short_tmpfs(text)
            for option in unknown:
                leave_out(location.of(service, "tmpfs"), option, f"a tmpfs has no option {option}")
            container.mounts.append(mount)

    def _set_volume(self, mount: Mount) -> None:
        volumes = self._tree["volumes"]
        entry: Map = volumes[mount.source]
        here = SourceLocation(volumes.place_of(mount.source), ("volumes", mount.source))
        mount.source = object_name(self._stack, mount.source, entry, here)
        if entry.get("external"):
            return
        mount.volume_labels.update(entry.get("labels", {}))
        mount.volume_labels[NAMESPACE] = self._stack
        if entry.get("driver", "") not in ("", "local"):
            here.of(entry, "driver").fail(f"volumes of driver {entry['driver']!r} are not supported; local is")
        if "driver" in entry or "driver_opts" in entry:
            mount.volume_driver.name = entry.get("driver", "")
            mount.volume_driver.options.update(entry.get("driver_opts", {}))

    def _set_files(self, container: ContainerSpec, service: Map) -> None:
        for section in ("secrets", "configs"):
            for entry in service.get(section, ()):
                name, file = self._file(section, entry)
                if section == "secrets":
                    container.secrets.add(secret_name=name, file=file)
                else:
                    container.configs.add(config_name=name, file=file)

    def _file(self, section: str, entry: Map) -> tuple[str, FileTarget]:
        """A secret's or config's name in the cluster, and its target in the container."""
        source = entry["source"]
        definition: Map = self._tree[section][source]
        here = SourceLocation(self._tree[section].place_of(source), (section, source))
        target = entry.get("target") or (source if section == "secrets" else f"/{source}")
        file = FileTarget(
            name=target, uid=entry.get("uid", "0"), gid=entry.get("gid", "0"), mode=int(entry.get("mode", "0444"), 8)
        )
        return object_name(self._stack, source, definition, here), file


def _hook(entry: Map) -> Hook:
    return Hook(
        command=entry.get("command"),
        user=entry.get("user", ""),
        dir=entry.get("working_dir", ""),
        env=sorted(f"{key}={value}" for key, value in entry.get("environment", {}).items() if value is not None),
        privileged=entry.get("privileged", False),
        image=entry.get("image", ""),
        per_replica=entry.get("per_replica", False),
    )


def _capability(text: str) -> str:
    """Normalize a capability name, for example NET_ADMIN to CAP_NET_ADMIN."""
    word = text.strip().upper()
    return word if word == "ALL" or word.startswith("CAP_") else f"CAP_{word}"


def _host_line(text: str) -> str:
    host, _, address = text.partition("=")
    return f"{address} {host}"


def _drop_hidden_tmpfs(container: ContainerSpec, service: Map, location: SourceLocation) -> None:
    # The mounts of `tmpfs` follow those of `volumes`.
    targets = [posixpath.normpath(mount.target) for mount in container.mounts]
    for index in reversed(range(len(service.get("volumes", ())), len(targets))):
        if targets[index] in targets[:index]:
            hidden = container.mounts.pop(index)
            if hidden not in container.mounts:
                leave_out(location.of(service, "tmpfs"), hidden.target, f"another mount has the target {hidden.target}")


def _set_ulimits(container: ContainerSpec, ulimits: Mapping[str, Any]) -> None:
    for name, value in ulimits.items():
        limits = value if isinstance(value, Map) else {"soft": value, "hard": value}
        container.ulimits.append(Ulimit(name=name, soft=limits["soft"], hard=limits["hard"]))


def set_health_test(container: ContainerSpec, check: Mapping[str, Any]) -> None:
    """Set the health check's test. With `disable`, also clear the options that SERVICE_SETTINGS has filled in."""
    health = container.healthcheck
    if check.get("disable"):
        health.CopyFrom(HealthConfig(test=["NONE"], action=health.action, http=health.http, tcp=health.tcp))
    else:
        health.test.extend(check.get("test", ()))
    if not health.ByteSize():
        container.ClearField("healthcheck")


def platform_of(text: str) -> Platform:
    """Parse a platform such as "linux/arm64"."""
    system, _, architecture = text.partition("/")
    architecture = architecture.partition("/")[0]
    return Platform(os=system, architecture=_ARCHITECTURES.get(architecture, architecture))
