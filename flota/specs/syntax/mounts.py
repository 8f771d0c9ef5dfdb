"""Parses mounts: `type=volume,source=data,target=/data,readonly`, and Compose's `data:/data:ro`."""

import re
from collections.abc import Callable
from posixpath import isabs, normpath

from flota.specs.errors import BadValue, SpecError, did_you_mean
from flota.specs.messages.enum_names import word, words
from flota.specs.rules.mounts import ABSOLUTE_SOURCE, ABSOLUTE_TARGET, check_form
from flota.specs.settings.mount import MOUNT_SETTINGS
from flota.specs.settings.row import Setting
from flota.specs.settings.values import assign, not_one_of, syntax_of
from flota.specs.syntax.pairs import read_pairs, split_fields
from flota.specs.syntax.tmpfs_options import DEFAULT_TMPFS_OPTIONS, is_tmpfs_option
from flota.specs.syntax.units import octal_mode, parse_size
from flota.v1.types_pb2 import Mount

# The values of bind-recursive, which controls the submounts of a bind mount's source. With `enabled` and `readonly`,
# submounts are included, and are read-only if the bind mount is read-only.
RECURSIVE = ("enabled", "disabled", "writable", "readonly")
_SYNONYMS = {
    "src": "source",
    "destination": "target",
    "dst": "target",
    "ro": "readonly",
    "bind-create-source": "bind-create-src",
}
_SETTINGS = {setting.flag: setting for setting in MOUNT_SETTINGS if setting.flag}
# Docker accepts `consistency`, which has no effect on Linux.
_KEYS = (*_SETTINGS, "consistency")
# These keys need no value.
_SWITCHES = (*(key for key, setting in _SETTINGS.items() if not setting.value), "ro", "bind-create-source")
# Matches Windows paths (C:\data:/data, C:/data:/data), but not a:/data, which mounts the volume a.
# SELinux labels and hints for other systems.
_WITHOUT_EFFECT = ("z", "Z", "cached", "delegated", "consistent")
_WINDOWS = re.compile(r"[A-Za-z]:(?:\\|/[^:]*:/)")


def truth(value: str, whole: object) -> bool:
    """A boolean, by Go's rules."""
    if value.lower() in ("1", "t", "true"):
        return True
    if value.lower() in ("0", "f", "false"):
        return False
    raise BadValue(whole, f"{value!r} is neither true nor false")


def parse_mount(text: str, folder: str = "", warn: Callable[[str], None] = lambda _: None) -> Mount:
    """Parse the value of `--mount`. A bind source that begins with a dot is relative to `folder`.

    `warn` is called for each ignored part. Raises BadValue.
    """
    mount = Mount(type=Mount.TYPE_VOLUME)
    prefixes: set[str] = set()
    text = text.strip()
    for field in split_fields(text):
        if (key := field.partition("=")[0]) != key.strip():
            warn(f"--mount {text!r}: the blanks around the key in {field!r} are ignored; Docker refuses them")
    values = {}
    for typed, value in read_pairs(text, _KEYS, _SWITCHES):
        key = _SYNONYMS.get(typed, typed)
        values[key] = value.lower()
        if key in ("volume-label", "volume-opt") and value.startswith("="):
            warn(f"--mount {text!r}: {key}={value} is ignored: it has no name")
        else:
            _set(mount, key, value, text)
        prefixes.add(key.split("-")[0])
    kind = word(Mount.Type, mount.type)
    for other in words(Mount.Type):
        if other != kind and other in prefixes:
            raise BadValue(text, f"{other}-… options do not fit type={kind}")
    recursive = values.get("bind-recursive")
    if recursive == "readonly" and not mount.read_only:
        raise BadValue(text, "bind-recursive=readonly needs readonly, too")
    # With any other propagation, file systems that the node mounts there later would be writable.
    if recursive == "readonly" and values.get("bind-propagation", "rprivate") not in ("rprivate", "private"):
        raise BadValue(text, "bind-recursive=readonly needs bind-propagation=rprivate")
    if folder and mount.type == Mount.TYPE_BIND and mount.source.startswith("."):
        mount.source = absolute(mount.source, folder)
    check_mount(mount, text)
    return mount


def _set(mount: Mount, key: str, value: str, whole: str) -> None:
    if key not in _KEYS:
        raise BadValue(whole, f"the key {key!r} is not known{did_you_mean(key, _KEYS)}")
    if key == "bind-recursive":
        if value.lower() not in RECURSIVE:
            raise BadValue(whole, f"bind-recursive={value} is not one of {', '.join(RECURSIVE)}")
        set_recursive(mount, value.lower())
    elif setting := _SETTINGS.get(key):
        if setting.repeated:
            name, _, entry = value.partition("=")
            getattr(*setting.place(mount))[name] = entry
        else:
            assign(setting, mount, _parsed(setting, value, whole))


def _parsed(setting: Setting, value: str, whole: str) -> object:
    """Parse the value of one `--mount` key. Errors quote the whole flag, or only the value for a duration or size."""
    if not setting.value:
        return truth(value, whole)
    if setting.choices:
        if value.lower() not in setting.choices:
            raise BadValue(whole, not_one_of(setting, value))
        return value.lower()
    try:
        return syntax_of(setting).parse(value)
    except BadValue as error:
        raise (error if setting.value in ("DURATION", "SIZE") else BadValue(whole, error.allowed)) from None


def check_mount(mount: Mount, whole: object) -> None:
    """Validate a parsed mount. Raises BadValue, which quotes the user's input `whole`."""
    if not mount.target:
        raise BadValue(whole, "target=PATH is missing")
    if mount.type == Mount.TYPE_BIND and not mount.source:
        raise BadValue(whole, "a bind mount needs source=PATH")
    try:
        check_form(mount)
    except SpecError as error:
        values = {
            ABSOLUTE_TARGET: f"the target {mount.target!r} must be an absolute path in the container",
            ABSOLUTE_SOURCE: f"the source {mount.source!r} of a bind mount must be an absolute path",
        }
        # Name the invalid value, unless the quoted input already contains it.
        value = f"{error.value!r}: " if isinstance(error.value, str) and error.value not in str(whole) else ""
        raise BadValue(whole, values.get(error.allowed, value + (error.allowed or str(error)))) from None


def set_recursive(mount: Mount, word: str) -> None:
    """Set the mount's fields for a value of bind-recursive. `word` is one of RECURSIVE."""
    mount.bind_nonrecursive = word == "disabled"
    mount.bind_writable_below = word == "writable"


def parse_short_volume(text: str, folder: str) -> tuple[Mount, list[str]]:
    """Parse Compose's `[SOURCE:]TARGET[:OPTIONS]`. Unknown options are ignored, as in Docker, and returned as warnings.

    A relative source is resolved against `folder`. Raises BadValue.
    """
    if _WINDOWS.match(text):
        raise BadValue(text, "it is a path of Windows; nodes run Linux: /data:/var/lib/data")
    parts = text.split(":")
    if len(parts) > 3 or not all(parts):
        raise BadValue(text, "[SOURCE:]TARGET[:OPTIONS] is needed, such as data:/var/lib/data:ro")
    if len(parts) == 1:
        mount = Mount(type=Mount.TYPE_VOLUME, target=parts[0])
    else:
        source = parts[0]
        if source.startswith(("/", ".", "~")):
            mount = Mount(type=Mount.TYPE_BIND, source=absolute(source, folder), target=parts[1])
        else:
            mount = Mount(type=Mount.TYPE_VOLUME, source=source, target=parts[1])
    options = filter(None, parts[2].split(",")) if len(parts) == 3 else ()
    unknown = [option for option in options if not _short_option(mount, option)]
    check_mount(mount, text)
    known = ["ro", "rw", *(words(Mount.Propagation) if mount.type == Mount.TYPE_BIND else ["nocopy"])]
    access = "read-only" if mount.read_only else "writable"
    return mount, [
        f"the option {option!r} is ignored, and {mount.target} is {access}: it is not one of {', '.join(known)}"
        for option in unknown
    ]


def has_unknown_option(text: str) -> bool:
    """Whether a short volume has an option that no mount has, such as `r0`."""
    return bool(_short_options(text) - {"", "ro", "rw", "nocopy", *words(Mount.Propagation), *_WITHOUT_EFFECT})


def leaves_access_open(text: str) -> bool:
    """Whether a short volume has an unknown option, and neither `ro` nor `rw`."""
    return has_unknown_option(text) and not _short_options(text) & {"ro", "rw"}


def _short_options(text: str) -> set[str]:
    return {option for part in text.split(":")[2:] for option in part.split(",")}


def _short_option(mount: Mount, option: str) -> bool:
    """Apply an option; False if this type of mount has no such option."""
    if option in ("ro", "rw"):
        mount.read_only = option == "ro"
    elif option == "nocopy" and mount.type == Mount.TYPE_VOLUME:
        mount.volume_nocopy = True
    elif option in words(Mount.Propagation) and mount.type == Mount.TYPE_BIND:
        mount.bind_propagation = words(Mount.Propagation)[option]
    else:
        return option in _WITHOUT_EFFECT
    return True


def parse_short_tmpfs(text: str) -> tuple[Mount, list[str]]:
    """Parse Compose's `PATH[:OPTIONS]`. Return the mount and the ignored, unsupported options. Raises BadValue."""
    target, _, options = text.partition(":")
    mount = Mount(type=Mount.TYPE_TMPFS, target=target)
    ignored = []
    for option in filter(None, options.split(",")):
        key, _, value = option.partition("=")
        if is_tmpfs_option(option):
            mount.tmpfs_options.append(option)
        elif key == "size":
            mount.tmpfs_size_bytes = parse_size(value)
        elif key == "mode":
            mount.tmpfs_mode = octal_mode(value, text)
        elif key in ("ro", "rw"):
            mount.read_only = key == "ro"
        elif option not in DEFAULT_TMPFS_OPTIONS:
            ignored.append(option)
    check_mount(mount, text)
    return mount, ignored


def format_short_tmpfs(mount: Mount) -> str:
    """The inverse of `parse_short_tmpfs`."""
    options = list(mount.tmpfs_options)
    if mount.tmpfs_size_bytes:
        options.append(f"size={mount.tmpfs_size_bytes}")
    if mount.tmpfs_mode:
        options.append(f"mode={mount.tmpfs_mode:o}")
    if mount.read_only:
        options.append("ro")
    return f"{mount.target}:{','.join(options)}" if options else mount.target


def absolute(path: str, folder: str) -> str:
    """`path` as an absolute path: ~ is the user's home, relative ones start at `folder`."""
    if path.startswith("~"):
        from os.path import expanduser

        return expanduser(path)
    return normpath(path if isabs(path) else f"{folder}/{path}")
