"""The paths that a task's mounts need on its node, whether or not they hold data. Pure."""

from collections.abc import Iterable, Mapping

from flota.specs.volumes.claims import Kind, scope_of, volume_kind
from flota.v1.types_pb2 import Mount

_ON_EVERY_NODE = ("/", "/dev", "/proc", "/run", "/sys", "/var/run")


def required_sources(spec_mounts: Iterable[Mount]) -> set[str]:
    """The paths without which a task cannot start, except those that every node has."""
    paths = (
        mount.source if mount.type == Mount.TYPE_BIND else bound_device(mount)
        for mount in spec_mounts
        if not mount.bind_create_source
    )
    return {path for path in paths if path.startswith("/") and "{{" not in path}.difference(_ON_EVERY_NODE)


def bound_device(mount: Mount) -> str:
    """The path that a volume with the option `bind` mounts, or ""."""
    options = mount.volume_driver.options
    return options.get("device", "") if {"bind", "rbind"}.intersection(options.get("o", "").split(",")) else ""


def data_device(options: Mapping[str, str]) -> str:
    """Return the volume's `device` if it is the path of a disk or a directory, else ""."""
    device = options.get("device", "")
    is_path = device.startswith("/") and volume_kind(options) is Kind.DEVICE
    return device if is_path and scope_of(device).is_lasting else ""
