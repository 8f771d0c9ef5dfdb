"""The paths by which users name files in a volume's backup. Pure."""

from collections.abc import Collection

from flota.specs.errors import BadValue

# Each path is an argument of restic.
_MAX_PATHS, _MAX_LENGTH = 100, 4096


def normalized(paths: Collection[str]) -> list[str]:
    """Return the paths relative to the volume's root, without those that are below another. Raises BadValue."""
    if len(paths) > _MAX_PATHS:
        raise BadValue(len(paths), f"at most {_MAX_PATHS} paths are allowed: name their directory")
    found = set()
    for path in paths:
        parts = [part for part in path.split("/") if part not in ("", ".")]
        if not parts or ".." in parts or "\0" in path or len(path) > _MAX_LENGTH:
            raise BadValue(path, "a file or directory below the volume's root is needed")
        found.add("/".join(parts))
    return sorted(path for path in found if not any(path.startswith(f"{other}/") for other in found))
