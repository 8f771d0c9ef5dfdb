"""Readers of the lists that have a short and a long form.

These are secrets, configs, env files, networks, depends_on, extra_hosts, environment and ulimits. Ports and volumes are
in ports.py and mounts.py.
"""

import ipaddress
from typing import Any

from flota.specs.containers.host_lines import HOST_GATEWAY
from flota.specs.errors import BadValue
from flota.specs.syntax.devices import format_device, parse_device
from flota.specs.syntax.mounts import (
    absolute,
)
from flota.specs.syntax.units import octal_mode
from flota.stacks.compose.canonical.simple_values import (
    Reader,
    count,
    fields,
    flag,
    pairs,
    same,
    text,
    texts,
    unless_empty,
)
from flota.stacks.compose.confidential import derived
from flota.stacks.compose.invalid_values import leave_out
from flota.stacks.compose.tree import Items, Map, SourceLocation, text_of
from flota.stacks.compose.value_warnings import note
from flota.stacks.errors import ComposeError

# --- secrets, configs, files --------------------------------------------------------------------------------------


def file_mode(value: Any, location: SourceLocation) -> str:
    """A file's permissions in octal: 0440 (YAML reads it as octal) or "0440"."""
    try:
        mode = value if isinstance(value, int) else octal_mode(text_of(value).removeprefix("0o"), value)
    except BadValue as error:
        raise location.bad(error) from None
    if 0o7777 < mode <= 0o177777:
        # The whole of st_mode, as git prints it: 0100644.
        mode &= 0o777
    if not 0 <= mode <= 0o7777:
        location.fail(f"{text_of(value)!r} is not an octal mode such as 0444")
    if isinstance(value, int) and _resembles_octal(text_of(value)):
        note(location, f"{mode} is decimal, and means the mode {mode:04o}", remedy=f"write 0{mode}")
    return f"{mode:04o}"


def _resembles_octal(digits: str) -> bool:
    """Whether a number reads as usual permissions. Tools write decimal modes on purpose, such as 256 and 420."""
    return len(digits) == 3 and set(digits) <= set("04567") and digits != "000" and digits[0] >= digits[1] >= digits[2]


_REFERENCE: Reader = fields({"source": text, "target": text, "uid": text, "gid": text, "mode": file_mode})


def references(value: Any, location: SourceLocation) -> Items:
    """A list of {source, target, uid, gid, mode}."""
    made = Items(value.place)
    for index, each in enumerate(value):
        here = location.of(value, index)
        if isinstance(each, Map):
            entry = _REFERENCE(each, here)
        else:
            entry = Map(here.place)
            entry.put("source", each)
        made.put(entry, here.place)
    return made


def files(folder: str) -> Reader:
    """Return the reader for env_file and label_file, which produces a list of {path, required, format}."""

    def read(value: Any, location: SourceLocation) -> Items:
        listed = value if isinstance(value, Items) else Items(location.place, [value])
        made = Items(listed.place)
        for index, each in enumerate(listed):
            here = location.of(listed, index) if listed is value else location
            entry = each if isinstance(each, Map) else Map(here.place)
            path = each["path"] if isinstance(each, Map) else each
            if not path.strip():
                here.fail("a file's path is needed")
            entry.put("path", absolute(path, folder))
            entry.put("required", flag(entry.get("required", True), here))
            made.put(entry, here.place)
        return made

    return read


# --- networks, dependencies, hosts, limits ------------------------------------------------------------------------


def _named(value: Any, make: Reader, location: SourceLocation) -> Map:
    """A mapping of names to mappings, also when written as a list of names."""
    if isinstance(value, Map):
        for key, each in value.items():
            value[key] = make(each, location.of(value, key))
        return value
    made = Map(value.place)
    for index, name in enumerate(value):
        made.put(name, make(Map(value.place_of(index)), location.of(value, index)), value.place_of(index))
    return made


_ATTACHMENT: Reader = fields(
    {
        "aliases": texts,
        "driver_opts": pairs(),
        "ipv4_address": unless_empty(text),
        "ipv6_address": unless_empty(text),
        "link_local_ips": texts,
    }
)
DEPENDENCY_DEFAULTS = {"condition": "service_started", "required": True}


def networks(value: Any, location: SourceLocation) -> Map:
    """Read a service's networks as name → {aliases, ipv4_address, …}."""
    return _named(value, _ATTACHMENT, location)


def depends_on(value: Any, location: SourceLocation) -> Map:
    """Read `depends_on` as name → {condition, required, restart}. As in Compose, a name in a list sets the defaults."""
    made = _named(value, fields({"condition": same, "required": flag, "restart": flag}), location)
    for entry in made.values() if isinstance(value, Items) else ():
        entry.update(DEPENDENCY_DEFAULTS)
    return made


def environment(value: Any, location: SourceLocation) -> Map:
    """A mapping of variables; None where the value comes from the environment of the deploy command."""
    made: Map = pairs(None)(value, location)
    for key in list(made):
        name, equals, start = key.partition("=")
        if not name:
            location.of(made, key).fail(f"{key!r}: a variable's name is needed")
        if equals:
            note(location.of(made, key), f"a name ends at the first '=', so this sets {name}")
            rest = made[key]
            made.put(name, start if rest is None else derived(f"{start}={rest}", rest), made.place_of(key))
            made.drop(key)
    return made


def extra_hosts(value: Any, location: SourceLocation) -> Items:
    """Read `extra_hosts` as a list of HOST=ADDRESS."""
    made = Items(value.place)
    if isinstance(value, Map):
        for host, addresses in value.items():
            here = location.of(value, host)
            for address in addresses if isinstance(addresses, Items) else [addresses]:
                if address == "":
                    leave_out(here, host, f"{host!r} has no address")
                    continue
                made.put(f"{host}={_host_address(text_of(address), here)}", here.place)
        return made
    for index, each in enumerate(value):
        here = location.of(value, index)
        host, _, address = each.partition("=" if "=" in each else ":")
        if not address.strip():
            leave_out(here, each, f"{each!r} has no address")
            continue
        if not host.strip():
            here.fail(f"{each!r} is not HOST=ADDRESS, such as db=10.0.0.5")
        made.put(f"{host.strip()}={_host_address(address, here)}", here.place)
    return made


def is_described_device(text: str) -> bool:
    """Whether an item of `devices` is a name of the Container Device Interface: VENDOR/CLASS=NAME."""
    return not text.startswith("/") and "/" in text.partition("=")[0] and "=" in text


def devices(value: Any, location: SourceLocation) -> Items:
    """Read `devices` as a list of SOURCE[:TARGET][:PERMISSIONS]. A mapping with these three keys is converted."""
    made = Items(value.place)
    for index, each in enumerate(value):
        here = location.of(value, index)
        if isinstance(each, Map):
            each = ":".join(filter(None, (text_of(each.get(key, "")) for key in ("source", "target", "permissions"))))
        if is_described_device(text_of(each)):
            made.put(text_of(each), here.place)
            continue
        try:
            device = parse_device(text_of(each))
        except BadValue as error:
            raise here.error(str(error)) from None
        made.put(format_device(device), here.place)
    return made


def _host_address(address: str, location: SourceLocation) -> str:
    if address.strip() == HOST_GATEWAY:
        return HOST_GATEWAY
    try:
        return str(ipaddress.ip_address(address.strip().strip("[]")))
    except ValueError:
        raise location.error(f"{address!r} is not an IP address") from None


def ulimits(value: Any, location: SourceLocation) -> Map:
    """Read `ulimits` as name → limit, or name → {soft, hard}."""
    for name, limit in value.items():
        value[name] = _ulimit(limit, location.of(value, name))
    made: Map = value
    return made


def _ulimit(value: Any, location: SourceLocation) -> int | Map:
    """One limit, or {soft, hard}; a negative one is unlimited."""
    number = count(-(2**63))
    if not isinstance(value, Map):
        return int(number(value, location))
    limits: Map = fields({"soft": number, "hard": number})(value, location)
    soft, hard = limits.get("soft"), limits.get("hard")
    if soft is None or hard is None:
        location.fail("both soft: and hard: are needed")
    return int(soft) if soft == hard else limits


def platform(value: Any, location: SourceLocation) -> str:
    """Read a platform of the form OS[/ARCHITECTURE[/VARIANT]]."""
    parts = value.split("/")
    if not 1 <= len(parts) <= 3 or not all(parts):
        location.fail(f"{value!r} is not OS/ARCHITECTURE, such as linux/arm64")
    return str(value)


def restart(value: Any, location: SourceLocation) -> str:
    """Read a restart policy: no, always, unless-stopped or on-failure[:MAX]."""
    word = "no" if value is False else text_of(value)
    kind, colon, most = word.partition(":")
    if kind not in ("no", "always", "unless-stopped", "on-failure") or (colon and kind != "on-failure"):
        raise _bad_restart(word, location)
    if colon and not (most.isascii() and most.isdigit()):
        raise _bad_restart(word, location)
    return word


def _bad_restart(word: str, location: SourceLocation) -> ComposeError:
    return location.error(f"{word!r} is not allowed; no, always, unless-stopped or on-failure[:MAX] is needed")


def health_test(value: Any, location: SourceLocation) -> Items:
    """Read a health check test as [NONE], [CMD, …] or [CMD-SHELL, LINE]. A string is a shell command line."""
    if not isinstance(value, Items):
        return Items(location.place, ["CMD-SHELL", text_of(value)])
    return texts(value, location)
