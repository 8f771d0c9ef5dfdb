"""Versioning rules of all stored data, so that both upgrades and downgrades are safe.

* A file is of version 1 of its format unless it says more. A higher one comes with the release that wrote it, and a
  release that does not read it says so and leaves the file alone.
* A new field needs no new version when a release that ignores it does no harm: readers ignore fields they do not know,
  and writers keep them.
* Only a file that is not there is absent. One that cannot be read is an error, never an empty one.

`version` is what the caller's format is at. JSON documents carry it as "version" and "release", messages as a
StoredVersion behind their own fields.
"""

import json
from collections.abc import Mapping
from contextlib import suppress
from dataclasses import fields
from functools import cache
from importlib.metadata import version as version_of
from pathlib import Path
from typing import Any, TypeVar

from google.protobuf.message import DecodeError, Message

from flota.base import small_files
from flota.v1.process_pb2 import StoredVersion

M = TypeVar("M", bound=Message)
T = TypeVar("T")


class Unreadable(ValueError):
    """A file is there and cannot be read. The message is for users and names it."""


@cache
def release() -> str:
    """What this flota is called."""
    return version_of("flota")


def newer(place: object, found: int, known: int, writer: str = "") -> str:
    """Why a file is refused whose format is of a later version than the one known here."""
    by = f"flota {writer}" if writer else "a newer flota"
    return (
        f"{place} was written by {by} in version {found} of its format; this is flota {release()}, which reads version "
        f"{known}: install {by} again, or put back what was there before it"
    )


def check(place: object, found: int, known: int, writer: str = "") -> None:
    """Raises Unreadable for a version that is not known here."""
    if found > known:
        raise Unreadable(newer(place, found, known, writer))


# JSON.


def read_json(path: Path, version: int = 1) -> dict[str, Any] | None:
    """The document; None when there is no such file. Raises Unreadable."""
    try:
        text = small_files.read(path)
    except (FileNotFoundError, NotADirectoryError):
        return None
    except OSError as error:
        raise Unreadable(f"{path} cannot be read: {error.strerror or error}") from None
    return parse_json(text, path, version)


def parse_json(text: bytes | str, place: object, version: int = 1) -> dict[str, Any]:
    """What a file holds. Raises Unreadable."""
    try:
        document = json.loads(text)
    except ValueError as error:
        raise Unreadable(f"{place} is damaged: {error}") from None
    found = document.get("version", 1) if isinstance(document, dict) else None
    if not isinstance(document, dict) or not isinstance(found, int):
        raise Unreadable(f"{place} is damaged: it is no document of flota")
    check(place, found, version, str(document.get("release", "")))
    return document


def json_text(
    document: Mapping[str, Any], version: int = 1, before: Mapping[str, Any] | None = None, *, indent: int | None = 1
) -> bytes:
    """A document for `read_json`, with the fields of the one `before` that are not known here.

    Without `indent` it is one line, which Python writes much faster.
    """
    stamp = {"version": version, "release": release()} if version > 1 else {}
    return json.dumps({**(before or {}), **document, **stamp}, indent=indent).encode()


def existing(path: Path) -> Mapping[str, Any]:
    """The document that a new one is about to replace, for its unknown fields; a damaged one has none."""
    with suppress(Unreadable):
        return read_json(path) or {}
    return {}


def to_dataclass(kind: type[T], found: Mapping[str, Any], place: object) -> T:
    """A dataclass from its fields, without those that it does not have. Raises Unreadable."""
    try:
        return kind(**{one.name: found[one.name] for one in fields(kind) if one.name in found})  # type: ignore[arg-type]
    except (TypeError, ValueError) as error:
        raise Unreadable(f"{place} is damaged: {error}") from None


# Messages.


def parse_message(data: bytes, kind: type[M], place: object, version: int = 1) -> M:
    """What a file holds. Raises Unreadable."""
    if not data:
        # Of a file that was being made when the machine went down only the name may be left.
        raise Unreadable(f"{place} is empty")
    try:
        found = StoredVersion.FromString(data)
        check(place, found.version, version, found.release)
        return kind.FromString(data)
    except DecodeError as error:
        raise Unreadable(f"{place} is damaged: {error}") from None


def message_bytes(message: Message, version: int = 1) -> bytes:
    """A message for `parse_message`. (Fields that are not known here it has kept itself.)"""
    stamp = StoredVersion(version=version, release=release()) if version > 1 else StoredVersion()
    return message.SerializeToString() + stamp.SerializeToString()
