"""Resolves a container's user and groups by the image's /etc/passwd and /etc/group (the rules of Docker's --user).

Pure: works on the text of the two files.
"""

from collections.abc import Sequence
from dataclasses import dataclass

_MAX_ID = (1 << 32) - 2


class UnknownAccount(Exception):
    """The image has no such user or group."""


@dataclass(frozen=True)
class Account:
    """The user and groups of a process."""

    uid: int
    gid: int
    # The supplementary groups. They include `gid`, so that a process cannot drop its primary group to open files that
    # deny access to that group.
    groups: tuple[int, ...]
    home: str


def resolve(wanted: str, groups: Sequence[str], passwd: str, group: str) -> Account:
    """`wanted` is user[:group], each a name or a number; empty = root. Raises UnknownAccount."""
    user, _, primary = wanted.partition(":")
    user = user or "0"
    users = [fields for line in passwd.splitlines() if len(fields := line.split(":")) >= 6]
    known_groups = [fields for line in group.splitlines() if len(fields := line.split(":")) >= 3]
    entry = next((fields for fields in users if fields[0] == user), None)
    number = _number(user)
    if entry is None and number is not None:
        entry = next((fields for fields in users if _number(fields[2]) == number), None)
    if entry is None and number is None:
        raise UnknownAccount(f"user {user!r} is not in the image's /etc/passwd")
    uid = _id(entry[2], "user", user) if entry else int(user)
    name, home = (entry[0], entry[5] or "/") if entry else ("", "/")
    extra = tuple(_group(one, known_groups) for one in groups)
    if primary:
        gid = _group(primary, known_groups)
        return Account(uid, gid, tuple(dict.fromkeys([gid, *extra])), home)
    member_of = [
        _id(fields[2], "group", fields[0])
        for fields in known_groups
        if len(fields) > 3 and name and name in fields[3].split(",")
    ]
    gid = _id(entry[3], "the group of user", user) if entry else 0
    return Account(uid, gid, tuple(dict.fromkeys([gid, *member_of, *extra])), home)


def _group(wanted: str, known: Sequence[Sequence[str]]) -> int:
    for fields in known:
        if fields[0] == wanted:
            return _id(fields[2], "group", wanted)
    number = _number(wanted)
    if number is None:
        raise UnknownAccount(f"group {wanted!r} is not in the image's /etc/group")
    return number


def _id(text: str, what: str, name: str) -> int:
    number = _number(text)
    if number is None:
        raise UnknownAccount(f"{what} {name!r} has the number {text[:20]!r} in the image: 0 to {_MAX_ID}")
    return number


def _number(text: str) -> int | None:
    digits = text.isascii() and text.isdigit() and len(text) <= len(str(_MAX_ID))
    return int(text) if digits and int(text) <= _MAX_ID else None
