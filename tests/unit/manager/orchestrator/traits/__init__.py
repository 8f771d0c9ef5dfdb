"""The vocabulary of the tables in `situations.py`, which explains rows and results. Each kind of object has a module.

An entry gives a trait's name and its meaning. The indented lines assign its fields, in protobuf's text format:

    reported-<time>: had its last status stored <time>
        status.applied_at=<time>

A name may have these parameters, each at most once:

    <time>      `41s-ago`, `now`, `in-5s` or `long-ago`. A field may also have a fixed time, such as `<10s-ago>`.
    <duration>  `30s` or `0.5s`. A field may add it to a time, as in `<100s-ago>+<duration>`.
    <n>         a number
    <name>      a word
"""

import re
from functools import cache
from typing import NamedTuple

from google.protobuf import text_format
from google.protobuf.message import Message

from flota.v1.objects_pb2 import Cluster, Node, Service, Task, VolumeHome
from tests.unit.manager.orchestrator.traits import clusters, nodes, services, task_specs, tasks, volume_homes

NOW = 1000
_DURATION = r"[\d.]+s"
_TIME = rf"now|long-ago|{_DURATION}-ago|in-{_DURATION}"
_PARAMETERS = {"time": _TIME, "duration": _DURATION, "n": r"\d+", "name": r"\w+"}


class Trait(NamedTuple):
    name: str
    meaning: str
    fields: str


def _parse(text: str, prefix: str = "") -> list[Trait]:
    """Return the entries of a module, with the prefix before the path of each field."""
    traits = []
    for entry in re.split(r"\n+(?=\S)", text.strip()):
        if not entry.startswith("#"):
            heading, fields = entry.split("\n", 1)
            name, meaning = heading.split(": ", 1)
            traits.append(Trait(name, meaning, " ".join(prefix + field for field in fields.split())))
    return traits


TRAITS = {
    Cluster: _parse(clusters.TRAITS),
    Node: _parse(nodes.TRAITS),
    Service: _parse(services.TRAITS) + _parse(task_specs.TRAITS, "spec.task."),
    Task: _parse(tasks.TRAITS) + _parse(task_specs.TRAITS, "spec."),
    VolumeHome: _parse(volume_homes.TRAITS),
}


def apply_trait(name: str, obj: Message) -> str:
    """Set the trait's fields in the object, and return its meaning."""
    trait = _find(type(obj), name)
    for assignment in trait.fields.split():
        path, _, value = assignment.partition("=")
        text_format.Merge(f"{path.replace('.', '{')}:{value}{'}' * path.count('.')}", obj)
    return trait.meaning


def time_in_words(time: float | None) -> str:
    """Return `in 5s`, `now`, `5s ago` or `never`, for the result of a row."""
    if time is None:
        return "never"
    if time == NOW:
        return "now"
    return f"in {time - NOW:g}s" if time > NOW else f"{NOW - time:g}s ago"


@cache
def _find(kind: type, name: str) -> Trait:
    """Return the only trait that matches the name, with its parameters filled in."""
    found = [(trait, match) for trait in TRAITS[kind] if (match := _pattern(trait.name).fullmatch(name))]
    if len(found) != 1:
        raise LookupError(f"the trait {name!r} of a {kind.__name__} has {len(found)} definitions, and needs one")
    [((_, meaning, fields), match)] = found
    for parameter, value in match.groupdict().items():
        meaning = meaning.replace(f"<{parameter}>", value.replace("-", " "))
        fields = fields.replace(f"<{parameter}>", f"<{value}>" if parameter in ("time", "duration") else value)
    return Trait(name, meaning, re.sub(rf"<({_TIME}|{_DURATION})>(?:\+<({_DURATION})>)?", _as_message, fields))


@cache
def _pattern(name: str) -> re.Pattern:
    return re.compile(re.sub(r"<(\w+)>", lambda match: f"(?P{match[0]}{_PARAMETERS[match[1]]})", re.escape(name)))


def _as_message(terms: re.Match) -> str:
    """Return a time or a duration in text format. Whole seconds keep the nanoseconds, which order a row's tasks."""
    total = sum(_seconds(term) for term in terms.groups() if term)
    seconds, nanos = divmod(round(total * 10**9), 10**9)
    return f"{{seconds:{seconds},nanos:{nanos}}}" if nanos else f"{{seconds:{seconds}}}"


def _seconds(text: str) -> float:
    match text.split("-"):
        case ["now"]:
            return NOW
        case ["long", "ago"]:
            return 1
        case [duration, "ago"]:
            return NOW - _seconds(duration)
        case ["in", duration]:
            return NOW + _seconds(duration)
    return float(text.removesuffix("s"))
