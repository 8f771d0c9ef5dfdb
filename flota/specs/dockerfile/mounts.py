"""The values of `RUN --mount`."""

import csv
import posixpath
from collections.abc import Callable, Mapping
from dataclasses import dataclass

from flota.specs.syntax.units import parse_size

_ALIASES = {"src": "source", "dst": "target", "destination": "target", "readonly": "ro", "readwrite": "rw"}
_SWITCHES = ("ro", "rw", "required")
# Keys that every mount type accepts, even where they have no effect.
_COMMON = ("type", "target", "id", "ro", "rw")
_KEYS: Mapping[str, tuple[str, ...]] = {
    "bind": ("from", "source"),
    "cache": ("from", "source", "sharing", "mode", "uid", "gid"),
    "tmpfs": ("size",),
    "secret": ("source", "env", "required", "mode", "uid", "gid"),
    "ssh": ("required", "mode", "uid", "gid"),
}
_MODES = {"cache": "755", "secret": "400", "ssh": "600"}
_SHARING = ("shared", "private", "locked")


@dataclass(frozen=True)
class RunMount:
    """A `RUN --mount` with defaults applied.

    `origin` is the `from` option. Mounts of type secret and ssh may have no `target`.
    """

    type: str
    target: str
    origin: str
    source: str
    id: str
    read_only: bool
    required: bool
    sharing: str
    env: str
    size: int
    mode: int
    uid: int
    gid: int


def origin_of(text: str) -> str:
    """The stage, context or image in a mount's `from`. Raises ValueError."""
    origin = _fields(text).get("from", "")
    if "$" in origin:
        raise ValueError(f"--mount: from={origin} cannot have a variable: name a stage, FROM {origin} AS NAME")
    return origin


def parse_mount(text: str, expand: Callable[[str], str]) -> RunMount:
    """Parse the value of a --mount flag. `expand` substitutes variables. Raises ValueError."""
    given = {key: expand(value) for key, value in _fields(text).items()}
    kind = given.get("type", "bind").lower()
    if kind not in _KEYS:
        raise ValueError(f"invalid --mount type {kind!r}: allowed are {', '.join(_KEYS)}")
    for key in given:
        if key not in (allowed := (*_COMMON, *_KEYS[kind])):
            raise ValueError(f"--mount=type={kind} has no option {key!r}: allowed are {', '.join(allowed)}")
    target, source, name = (given.get(key, "") for key in ("target", "source", "id"))
    if kind == "secret":
        if source and name:
            raise ValueError("--mount=type=secret takes id or source, not both")
        name, source = name or source or posixpath.basename(target), ""
        if not name:
            raise ValueError("--mount=type=secret needs an id or a target")
        if not target and "env" not in given:
            target = f"/run/secrets/{posixpath.basename(name)}"
    elif kind == "ssh":
        name = name or "default"
    elif not target:
        raise ValueError(f"--mount=type={kind} needs a target")
    sharing = given.get("sharing", "shared").lower()
    if sharing not in _SHARING:
        raise ValueError(f"invalid --mount sharing {sharing!r}: allowed are {', '.join(_SHARING)}")
    return RunMount(
        type=kind,
        target=target,
        origin=given.get("from", ""),
        source=source,
        id=name or posixpath.normpath(target),
        read_only=not _switch(given, "rw") if "rw" in given else _switch(given, "ro", default=kind == "bind"),
        required=_switch(given, "required"),
        sharing=sharing,
        env=given.get("env", ""),
        size=_size(given.get("size", "0")),
        mode=_number("mode", given.get("mode", _MODES.get(kind, "0")), 8, 0o7777),
        uid=_number("uid", given.get("uid", "0"), 10, (1 << 32) - 2),
        gid=_number("gid", given.get("gid", "0"), 10, (1 << 32) - 2),
    )


def _fields(text: str) -> dict[str, str]:
    try:
        fields = next(csv.reader([text]), [])
    except csv.Error as error:
        raise ValueError(f"invalid --mount: {error}") from None
    found = {}
    for field in fields:
        key, equals, value = field.partition("=")
        key = _ALIASES.get(key.lower(), key.lower())
        if not equals and key not in _SWITCHES:
            raise ValueError(f"invalid --mount option {field!r}: KEY=VALUE is needed")
        found[key] = value if equals else "true"
    return found


def _switch(given: Mapping[str, str], key: str, *, default: bool = False) -> bool:
    value = given.get(key, str(default)).lower()
    if value not in ("1", "t", "true", "0", "f", "false"):
        raise ValueError(f"invalid --mount {key} {value!r}: true or false is needed")
    return value in ("1", "t", "true")


def _size(text: str) -> int:
    try:
        return parse_size(text)
    except ValueError:
        raise ValueError(f"invalid --mount size {text!r}: bytes are needed, such as 64m") from None


def _number(key: str, text: str, base: int, largest: int) -> int:
    if not 0 < len(text) < 20 or text.strip("0123456789"[:base]) or not text.isdigit() or int(text, base) > largest:
        raise ValueError(f"invalid --mount {key} {text!r}: {'an octal' if base == 8 else 'a'} number is needed")
    return int(text, base)
