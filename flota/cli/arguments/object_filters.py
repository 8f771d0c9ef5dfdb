"""Applies `--filter` to the swarm's objects, with the tables that the Docker API server uses.

This module holds only what the command line adds: a plain name is not a regular expression, and a node is given by a
prefix or as `self`. The tables of services and tasks are slow to import, so a list without filters avoids them.
"""

import copy
import re
from collections.abc import Callable, Iterable, Mapping, Sequence

from flota.cli.arguments.filters import Filters
from flota.client import lookup
from flota.terminal.output.screen import echo
from flota.v1.objects_pb2 import Service, Task
lazy from flota.specs.docker_api.filters import Table, check, select
lazy from flota.specs.docker_api.swarm_filters import SERVICES, TASKS
lazy from flota.specs.syntax.patterns import Pattern
lazy from flota.terminal.session import Session

# The characters of names and ids. A value with any other character is a regular expression.
_PLAIN = re.compile(r"[\w.-]*")
_PATTERN_KEYS = ("id", "name")
# The number of names in a note.
_MAX_NAMED = 3


def matching_services(wanted: Filters, services: Iterable[Service]) -> list[Service]:
    """Return the services that match. Raises BadFlag."""
    return select(SERVICES, wanted, services, Service()) if wanted else list(services)


def task_filters(texts: Iterable[str], known: Sequence[str]) -> Filters:
    """Parse and check the filters of a list of tasks. Raises BadFlag."""
    wanted = Filters(texts, known)
    if wanted:
        check(TASKS, wanted, Task())
    return wanted


async def matching_tasks(
    session: Session, wanted: Filters, tasks: Sequence[Task], hostnames: Mapping[str, str]
) -> list[Task]:
    """Return the tasks that match; `hostnames` are by node id. Raises BadFlag, and ClientError if no node is `self`."""
    resolved = copy.deepcopy(wanted)
    if "node" in wanted:
        prefixes = [await lookup.own_node_id(session) if value == "self" else value for value in wanted.get("node")]
        resolved.put("node", prefixes)
        used = {task.node_id for task in tasks}
        ids = [id for id in used if resolved.starts("node", id, hostnames.get(id, ""))]
        # A filter without values would match every task.
        resolved.put("node", ids or prefixes)
    return select(TASKS, resolved, tasks, Task()) if wanted else list(tasks)


def matching_names[T](
    table: Table[T], wanted: Filters, objects: Sequence[T], blank: T, name_of: Callable[[T], str], *, by_prefix: bool
) -> list[T]:
    """Return the objects that match a table whose `id` and `name` are regular expressions. Raises BadFlag.

    A plain value is taken literally, and `by_prefix` only at the beginning, because scripts remove what they list.
    If that finds nothing, a note on standard error names what Docker would find.
    """
    wanted = without_invalid_patterns(wanted)
    literal = copy.deepcopy(wanted)
    for key in _PATTERN_KEYS:
        literal.put(key, [_pattern(value, by_prefix) for value in wanted.get(key)])
    found = select(table, literal, objects, blank)
    if not found and (in_docker := select(table, wanted, objects, blank)):
        names = sorted(set(map(name_of, in_docker)))
        shown = ", ".join(names[:_MAX_NAMED]) + (", …" if len(names) > _MAX_NAMED else "")
        key = next(key for key in reversed(_PATTERN_KEYS) if literal.get(key) != wanted.get(key))
        value = next(value for value in wanted.get(key) if _PLAIN.fullmatch(value))
        rule = "matches only at the beginning" if by_prefix else "is not a regular expression"
        echo(f"Note: a plain {key} {rule}. Docker would list {shown}, as --filter '{key}=.*{value}' does", err=True)
    return found


def without_invalid_patterns(wanted: Filters) -> Filters:
    """Return a copy in which an invalid regular expression matches nothing, as in Docker. Prints a warning for each."""
    valid = copy.deepcopy(wanted)
    for key in _PATTERN_KEYS:
        valid.put(key, [_valid_pattern(key, value) for value in wanted.get(key)])
    return valid


def _valid_pattern(key: str, value: str) -> str:
    try:
        Pattern(value)
    except ValueError as error:
        echo(f"Warning: --filter {f'{key}={value}'!r} matches nothing: invalid regular expression: {error}", err=True)
        return "^$"
    return value


def _pattern(value: str, by_prefix: bool) -> str:
    """Return the regular expression for a filter's value. An empty prefix matches nothing."""
    if not _PLAIN.fullmatch(value):
        return value
    escaped = value.replace(".", r"\.")
    return f"^{escaped or '$'}" if by_prefix else escaped
