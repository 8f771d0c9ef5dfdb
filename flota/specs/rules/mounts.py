"""Validation of mounts. Semantics: Docker's volume/mounts parser and validator.

Sources and targets may contain templates ({{.Task.Slot}}); those are checked where they are expanded.
"""

import posixpath
import re
from collections.abc import Iterable, Mapping

from flota.specs.errors import NotSupported, SpecError, within
from flota.specs.messages.enum_names import check_word
from flota.specs.rules.images import check_image
from flota.specs.rules.templates import check_template
from flota.specs.syntax.tmpfs_options import is_tmpfs_option
from flota.specs.volumes.copy_rules import check_copies
from flota.v1.types_pb2 import Mount, OnLoss

# The limit for file names, because a volume's name is also the name of its directory.
_MAX_NAME = 255
_VOLUME_NAME = re.compile(r"[a-zA-Z0-9][a-zA-Z0-9_.-]+")
# Template fields allowed in the name of a volume with affinity: those known before the task has a node.
TEMPLATE = re.compile(r"{{\s*\.(Task\.Slot|Service\.Name|Service\.ID)\s*}}")
DRIVER_OPTIONS = ("type", "device", "o")
ABSOLUTE_TARGET = "an absolute path in the container is needed"
ABSOLUTE_SOURCE = "an absolute path of the node is needed"


def check_mounts(mounts: Iterable[Mount]) -> None:
    """Check each mount, and that no target occurs twice."""
    targets: set[str] = set()
    for index, mount in enumerate(mounts):
        with within("mounts", index):
            check_mount(mount)
            target = posixpath.normpath(mount.target)
            if target in targets:
                raise SpecError.of("", "mount target", mount.target, "another mount has the same target")
            targets.add(target)


def check_mount(mount: Mount) -> None:
    check_form(mount)
    check_template("source", "mount source", mount.source)
    check_template("target", "mount target", mount.target)
    if mount.type == Mount.TYPE_VOLUME:
        _check_volume_name(mount)


def check_form(mount: Mount) -> None:
    """Check all but the volume's name, which may not be final: a stack adds its own name as a prefix."""
    if not mount.target.startswith("/"):
        raise SpecError.of("target", "mount target", mount.target, ABSOLUTE_TARGET)
    if posixpath.normpath(mount.target).lstrip("/") == "":
        raise SpecError.of("target", "mount target", mount.target, "the container's root cannot be mounted over")
    if (mount.image_subpath or mount.image_writable) and mount.type != Mount.TYPE_IMAGE:
        raise SpecError("type", f"mount {mount.target}: image options go with images only")
    check_word("bind_propagation", "mount propagation", mount.bind_propagation, Mount.Propagation)
    if mount.volume_on_loss:
        _check_on_loss(mount)
    check_copies(mount)
    if mount.type == Mount.TYPE_BIND:
        if not mount.source.startswith(("/", "{{")):
            raise SpecError.of("source", "bind mount source", mount.source, ABSOLUTE_SOURCE)
        _refuse_volume_options(mount, "bind")
        _refuse_tmpfs_options(mount, "bind")
        if mount.bind_writable_below and not mount.read_only:
            raise SpecError("read_only", f"mount {mount.target}: it is writable as a whole, not only what is below")
    elif mount.type == Mount.TYPE_VOLUME:
        _check_volume(mount)
    elif mount.type == Mount.TYPE_TMPFS:
        _check_tmpfs(mount)
    elif mount.type == Mount.TYPE_IMAGE:
        _check_image(mount)
    else:
        check_word("type", "mount type", mount.type, Mount.Type)


def _check_on_loss(mount: Mount) -> None:
    check_word("volume_on_loss", "on-loss", mount.volume_on_loss, OnLoss)
    if mount.type != Mount.TYPE_VOLUME or not mount.source:
        raise SpecError("volume_on_loss", f"mount {mount.target}: on-loss needs a volume with a name (source=NAME)")
    if mount.volume_node_affinity and mount.volume_on_loss == OnLoss.ON_LOSS_EMPTY:
        raise SpecError("volume_on_loss", f"mount {mount.target}: on-loss=empty contradicts affinity=node")


def _check_volume(mount: Mount) -> None:
    if not mount.source and mount.read_only:
        raise SpecError(
            "read_only", f"mount {mount.target}: an anonymous volume cannot be read-only, it would stay empty"
        )
    if mount.volume_node_affinity and not mount.source:
        raise SpecError(
            "volume_node_affinity", f"mount {mount.target}: affinity=node needs a volume with a name (source=NAME)"
        )
    if mount.volume_driver.name not in ("", "local"):
        driver = mount.volume_driver.name
        raise NotSupported(
            "volume_driver.name", f"volume driver {driver!r} is not supported: only local is", driver, "only local is"
        )
    check_subpath("volume_subpath", "volume subpath", mount.volume_subpath, "the volume")
    if _has_bind_options(mount):
        raise SpecError("source", f"mount {mount.target}: bind options do not go with a volume")
    _refuse_tmpfs_options(mount, "volume")


def _check_volume_name(mount: Mount) -> None:
    if mount.volume_node_affinity and "{{" in TEMPLATE.sub("", mount.source):
        allowed = "with affinity=node only {{.Task.Slot}}, {{.Service.Name}} and {{.Service.ID}} may stand in it"
        raise SpecError.of("source", "volume name", mount.source, allowed)
    if len(mount.source) > _MAX_NAME and "{{" not in mount.source:
        allowed = f"it has {len(mount.source)} characters, at most {_MAX_NAME} are allowed"
        raise SpecError.of("source", "volume name", mount.source, allowed)
    if mount.source and "{{" not in mount.source and not _VOLUME_NAME.fullmatch(mount.source):
        hint = "; for a path of the node use type bind" if mount.source.startswith("/") else ""
        allowed = f"two or more letters, digits, '_', '.' and '-' are needed, beginning with a letter or digit{hint}"
        raise SpecError.of("source", "volume name", mount.source, allowed)


def fault_of_options(name: str, options: Mapping[str, str]) -> str:
    """Return why these driver options can never be mounted, or "" if they look valid."""
    for key in options:
        if key not in DRIVER_OPTIONS:
            return f"unknown driver option {key!r} of volume {name}: one of {', '.join(DRIVER_OPTIONS)}"
    if options and not options.get("device"):
        return f"driver options of volume {name} without a device: type, device and o go together"
    return ""


def _has_bind_options(mount: Mount) -> bool:
    return bool(
        mount.bind_propagation or mount.bind_nonrecursive or mount.bind_create_source or mount.bind_writable_below
    )


def _check_tmpfs(mount: Mount) -> None:
    if mount.source:
        raise SpecError.of("source", "tmpfs mount source", mount.source, "a tmpfs has no source")
    if mount.tmpfs_size_bytes < 0:
        raise SpecError.of(
            "tmpfs_size_bytes", "tmpfs size", mount.tmpfs_size_bytes, "0 (no limit) or more bytes are allowed"
        )
    for option in mount.tmpfs_options:
        if not is_tmpfs_option(option):
            raise SpecError.of("tmpfs_options", "tmpfs option", option, "options such as exec or uid=1000 are allowed")
    if mount.tmpfs_mode > 0o7777:
        raise SpecError.of("tmpfs_mode", "tmpfs mode", f"{mount.tmpfs_mode:o}", "at most 7777 (octal) is allowed")
    if _has_bind_options(mount):
        raise SpecError("source", f"mount {mount.target}: bind options do not go with a tmpfs")
    _refuse_volume_options(mount, "tmpfs")


def _check_image(mount: Mount) -> None:
    with within("source"):
        check_image(mount.source)
    if _has_bind_options(mount):
        raise SpecError("source", f"mount {mount.target}: bind options do not go with an image")
    check_subpath("image_subpath", "image subpath", mount.image_subpath, "the image")
    _refuse_volume_options(mount, "image")
    _refuse_tmpfs_options(mount, "image")


def check_subpath(field: str, name: str, path: str, whole: str) -> None:
    """Validate a subpath of a mount's source. Empty means the whole source."""
    if path.startswith("/") or ".." in path.split("/"):
        raise SpecError.of(field, name, path, f"a path within {whole} is needed, without '..'")


def _refuse_volume_options(mount: Mount, kind: str) -> None:
    if mount.volume_node_affinity:
        raise SpecError(
            "volume_node_affinity", f"mount {mount.target}: affinity=node is for volumes, not for a {kind} mount"
        )
    if mount.volume_nocopy or mount.volume_subpath or mount.volume_labels or mount.HasField("volume_driver"):
        raise SpecError("type", f"mount {mount.target}: volume options do not go with a {kind} mount")


def _refuse_tmpfs_options(mount: Mount, kind: str) -> None:
    if mount.tmpfs_size_bytes or mount.tmpfs_mode:
        raise SpecError("type", f"mount {mount.target}: tmpfs options do not go with a {kind} mount")
