"""Determines which paths of a build context an instruction reads. Pure.

A path is relative to the context and may have wildcards within a component. It includes everything below it, and the
targets of any symbolic links along it.
"""

import posixpath
from collections.abc import Callable, Iterator
from itertools import takewhile

from flota.specs.dockerfile.mounts import parse_mount
from flota.specs.dockerfile.parser import Instruction, heredoc_of

EVERYTHING = "."


def paths_read(one: Instruction, expand: Callable[[str], str]) -> Iterator[tuple[str, str]]:
    """Yield the `from` (empty for the main context) and the path of each source. Raises ValueError.

    `expand` replaces variables.
    """
    if one.keyword in ("COPY", "ADD"):
        for word in one.arguments[:-1]:
            if not (one.heredocs and heredoc_of(word)) and "://" not in (source := expand(word)):
                yield one.flag("from"), _covering(source)
    for text in one.flags.get("mount", ()):
        mount = parse_mount(text, expand)
        if mount.type == "bind":
            # A mount's source is literal, so a wildcard character in it must not be read as one.
            yield mount.origin, _covering(mount.source.replace("[", "\\["))
        elif mount.type == "cache" and mount.origin:
            # A cache mount with `from` is keyed by the content of that whole context.
            yield mount.origin, EVERYTHING


def _covering(source: str) -> str:
    """Truncate a source to the leading components that all clients match in the same way."""
    parts = posixpath.normpath(f"/{source}").strip("/").split("/")
    path = "/".join(takewhile(lambda part: "**" not in part and "\\" not in part and part == part.strip(), parts))
    # Docker's clients would read a leading ! as a negated pattern.
    return path if path and not path.startswith("!") else EVERYTHING
