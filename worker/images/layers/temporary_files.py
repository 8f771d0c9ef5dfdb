"""Holds files that are needed only while a layer is being unpacked.

A later entry of a tar may replace an earlier one. The earlier file is moved here instead of being deleted, because the
layer's recipe (tar_split.py) needs its content. Paths are relative to the layer's directory, into which the unpacking
thread is chrooted.
"""

import os
import secrets
import shutil
from collections import defaultdict
from itertools import accumulate, count

from flota.base.files import path_checks


class SetAside:
    """A temporary directory in the layer, created on first use. Methods raise OSError."""

    def __init__(self) -> None:
        # The name is random so that no entry of the tar can refer to it.
        self._directory = f".wh..wh.{secrets.token_hex(16)}"
        self._numbers = count()
        # Path → a tuple for each replacement: (sequence number, recipe references before it, new location).
        self._replaced: dict[str, list[tuple[int, int, str]]] = defaultdict(list)

    @property
    def has_replaced(self) -> bool:
        """Whether any entry was replaced."""
        return bool(self._replaced)

    def new_path(self) -> str:
        """Return an unused path in the directory."""
        os.makedirs(self._directory, 0o700, exist_ok=True)
        return f"{self._directory}/{next(self._numbers)}"

    def move(self, path: str, references: int) -> None:
        """Move a replaced file or directory here. `references` is the number of references in the recipe so far."""
        os.rename(path, location := self.new_path())
        self._replaced[path].append((next(self._numbers), references, location))

    def locate(self, path: str, reference: int) -> str | None:
        """Return the new location of the file that a recipe reference names, or None if it was not replaced."""
        moves = [
            (position, location + path.removeprefix(parent))
            for parent in accumulate(path.split("/"), "{}/{}".format)
            for position, references, location in self._replaced.get(parent, ())
            if references > reference
        ]
        # The first move after the reference is the one that moved the referenced file.
        return min(moves)[1] if moves else None

    def delete(self) -> None:
        """Delete the directory, if it exists."""
        if path_checks.lexists(self._directory):
            shutil.rmtree(self._directory)
