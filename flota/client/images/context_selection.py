"""Selects the files of a build context that the builder has asked for (see specs/dockerfile/context_paths.py)."""

import os
from collections.abc import Iterable
from itertools import accumulate
from pathlib import Path

from flota.base.files import path_checks
from flota.specs.dockerfile.patterns import Ignored, has_wildcards, name_pattern

# The same limit as in Linux.
_MAX_LINKS = 40


class Selection:
    """The set of names below `directory` that `paths` need. Symlinks resolve as if `directory` were the root."""

    def __init__(self, directory: Path, paths: Iterable[str], ignored: Ignored) -> None:
        """Raises OSError, and ValueError for an invalid pattern."""
        self._directory = directory
        self._ignored = ignored
        # Directories that are needed with all their contents. The empty name stands for the whole context.
        self._trees: set[str] = set()
        # The directories and symlinks traversed to reach those names.
        self._passed: set[str] = set()
        for path in paths:
            self._follow("", path.split("/"), len(path.split("/")), 0)

    def __contains__(self, name: str) -> bool:
        if name in self._passed or "" in self._trees:
            return True
        return not self._trees.isdisjoint(accumulate(name.split("/"), "{}/{}".format))

    def _follow(self, folder: str, parts: list[str], patterns: int, links: int) -> None:
        """Resolve `parts` from `folder`. The last `patterns` parts may have wildcards; the rest come from a symlink."""
        if not parts:
            self._trees.add(folder)
            return
        part, rest = parts[0], parts[1:]
        if part in ("", ".", ".."):
            self._follow(os.path.dirname(folder) if part == ".." else folder, rest, patterns, links)
            return
        is_pattern = len(parts) <= patterns and has_wildcards(part)
        for base in (
            filter(name_pattern(part).fullmatch, os.listdir(self._directory / folder)) if is_pattern else [part]
        ):
            name = os.path.join(folder, base)
            path = self._directory / name
            if self._ignored.matches_all_of(name) or (
                rest and not path_checks.is_symlink(path) and not path_checks.is_dir(path)
            ):
                continue
            self._passed.add(name)
            if not path_checks.is_symlink(path):
                self._follow(name, rest, patterns, links)
            elif links < _MAX_LINKS:
                target = os.readlink(path)
                start = "" if target.startswith("/") else folder
                self._follow(start, [*target.split("/"), *rest], min(patterns, len(rest)), links + 1)
