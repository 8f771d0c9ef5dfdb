"""Names of stacks, and the lists of them that users and sharings have. An entry is a name, or a prefix as in `pr-*`."""

import re
from collections.abc import Collection, Iterable

MAX_LENGTH = 61
ENTRY_RULE = "a stack's name is needed, or the beginning of one with a final *, as in pr-*"
_NAME = re.compile(r"[a-zA-Z0-9](?:[a-zA-Z0-9_-]*[a-zA-Z0-9])?")
_SEPARATOR = re.compile(r"[_.]")


def is_stack_name(text: str) -> bool:
    return len(text) <= MAX_LENGTH and _NAME.fullmatch(text) is not None


def is_prefix(entry: str) -> bool:
    return entry.endswith("*") and (is_stack_name(entry[:-1]) or (entry != "*" and is_stack_name(f"{entry[:-1]}0")))


def is_entry(text: str) -> bool:
    return is_stack_name(text) or is_prefix(text)


def covers(entries: Collection[str], stack: str) -> bool:
    """Whether `stack` is one of the entries, or has one of their prefixes."""
    # A stack's label can be any text, such as `pr-*` or `pr-1,shop`, which no entry of a prefix may match.
    if stack in entries:
        return not is_prefix(stack)
    return any(stack.startswith(entry[:-1]) and is_prefix(entry) for entry in entries) and is_stack_name(stack)


def allows(entries: Collection[str], stack: str) -> bool:
    """Whether a user with these entries has `stack`. A user without entries has all, and the objects of no stack."""
    return not entries or covers(entries, stack)


def includes(entries: Collection[str], entry: str) -> bool:
    """Whether `entries` cover every stack that `entry` covers."""
    return entry in entries or any(entry.startswith(one[:-1]) and is_prefix(one) for one in entries)


def reach_of(entries: Collection[str], stack: str) -> frozenset[str]:
    """Return the stacks whose objects `stack` may use, if a user with these entries changes it.

    The stacks that a user has by name may use each other's. Each stack of a prefix is on its own.
    """
    return frozenset(one for one in entries if not is_prefix(one)) if stack in entries else frozenset([stack])


def stack_by_prefix(name: str, entries: Iterable[str]) -> str:
    """The stack to which a name such as `shop_web` belongs; empty when it begins with none that `entries` cover.

    A stack that is named wins over one that only a prefix covers.
    """
    named, implied = [], []
    for entry in entries:
        if not entry.endswith("*"):
            named += [entry] if name.startswith((f"{entry}_", f"{entry}.")) else []
        elif (end := _SEPARATOR.search(name, len(entry) - 1)) and covers([entry], name[: end.start()]):
            implied.append(name[: end.start()])
    return max(named or implied, key=len, default="")
