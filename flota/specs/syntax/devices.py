"""Parses devices: HOST-PATH[:CONTAINER-PATH][:PERMISSIONS]. Pure."""

import re
from typing import NamedTuple

from flota.specs.errors import BadValue
from flota.specs.limits import ALL_OF_NODE
from flota.specs.syntax.pairs import split_fields
from flota.v1.types_pb2 import Device

_FORM = "HOST-PATH[:CONTAINER-PATH][:rwm] is needed, such as /dev/fuse or /dev/sda:/dev/disk:r"
PERMISSIONS = "rwm"
# The kind of generic resource for GPUs.
GPU = "gpu"


def parse_device(text: str) -> Device:
    """Parse a device. Its permissions are r (read), w (write) and m (mknod). Raises BadValue."""
    source, *rest = text.split(":")
    permissions = rest.pop() if rest and not rest[-1].startswith("/") else ""
    target = rest.pop() if rest else ""
    paths = [source, target] if target else [source]
    if "\0" in text or rest or text.endswith(":") or not all(path.startswith("/") for path in paths):
        raise BadValue(text, _FORM)
    if set(permissions) - set(PERMISSIONS) or len(set(permissions)) != len(permissions):
        raise BadValue(text, _FORM)
    return Device(source=source, target=target, permissions=permissions)


class DeviceRule(NamedTuple):
    """A device cgroup rule, with the fields of the OCI runtime specification. None means any."""

    type: str
    major: int | None
    minor: int | None
    access: str


def parse_device_rule(text: str) -> DeviceRule:
    """A rule of the kernel's device controller: TYPE MAJOR:MINOR PERMISSIONS. Raises BadValue."""
    found = re.fullmatch(r"([acb]) ([0-9]{1,9}|\*):([0-9]{1,9}|\*) ([rwm]{1,3})", text)
    if found is None:
        raise BadValue(text, "TYPE MAJOR:MINOR PERMISSIONS is needed, such as 'c 189:* rwm'")
    major, minor = (None if number == "*" else int(number) for number in found.group(2, 3))
    return DeviceRule(found[1], major, minor, found[4])


def format_device(device: Device) -> str:
    """Format a device in its shortest form."""
    words = [device.source]
    if device.target and device.target != device.source:
        words.append(device.target)
    if device.permissions:
        words.append(device.permissions)
    return ":".join(words)


def parse_gpus(text: str) -> int:
    """Parse a GPU count: `all` (ALL_OF_NODE), a number, or Docker's long form, `count=2,capabilities=gpu`.

    In the long form, a value without a key is the count, and the count defaults to 1. Raises BadValue.
    """
    values = {}
    for field in split_fields(text) or [""]:
        key, equals, value = field.partition("=")
        if equals:
            values[key] = value
        elif "capabilities" not in values or key == "all" or key.lstrip("-").isdigit():
            # Other bare words belong to a list of capabilities whose quotes the shell has removed.
            values["count"] = key
    count = values.get("count", "1")
    if "device" in values:
        raise BadValue(text, "a number or all is needed: the scheduler chooses which")
    if count in ("all", "-1"):
        return ALL_OF_NODE
    if not (count.isascii() and count.isdigit()):
        raise BadValue(text, "a number or all is needed")
    return int(count)
