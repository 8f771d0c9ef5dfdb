"""Keeps a week of problems in the store, with their start and end. Pure.

An entry is written when its problem is first listed, and gets its end when the problem clears. Nothing is kept in
memory, so a new leader continues the open entries. An entry is rewritten only when the problem returns, gets worse or
names another reason.
"""

import copy
import re
from collections import defaultdict
from collections.abc import Iterable, Iterator
from itertools import pairwise

from flota.manager.clocks.clock import seconds, timestamp
from flota.manager.problems.tracker import RESOLVE_AFTER
from flota.specs.messages.diagnostics import Diagnostic, read_field, read_list, write_list
from flota.specs.messages.problems import HISTORY_SECONDS, is_advice
from flota.v1.problems_pb2 import PastProblem, Problem

MAX_ENDED = 2000
MAX_OF_ONE_PROBLEM = 20
# The number of a problem's newest entries that keep their exact times.
_NEVER_MERGED = 10
MAX_TEXTS = 3
# Counts, times and ids, which change while the reason stays the same.
_FIGURES = re.compile(r"\b\w*\d\w*")

# A problem's id and code. Two codes can share an id.
type _Key = tuple[str, str]


class HistoryUpdate:
    """Computes one update. Call `observe` for each problem in the list's order, and then `finish`."""

    def __init__(self, stored: Iterable[PastProblem], now: float) -> None:
        self._now = now
        self._stored = {entry.id: entry for entry in stored}
        self._listed: set[_Key] = set()
        # The code and object of each observed problem by its id. The list has causes before their consequences.
        self._titles: dict[str, str] = {}
        # The start of each observed problem by its title, and the title of its current cause.
        self._starts: dict[str, float] = {}
        self._causes: dict[_Key, str] = {}
        # Each problem's entries, oldest first. Only the last can be open.
        self._entries: defaultdict[_Key, list[PastProblem]] = defaultdict(list)
        for entry in sorted(self._stored.values(), key=lambda entry: entry.sequence):
            self._entries[entry.problem_id, entry.code].append(entry)

    def observe(self, problem: Problem) -> None:
        """Open or continue the entry of a listed problem."""
        if is_advice(problem):
            return
        key = problem.id, problem.code
        self._listed.add(key)
        self._titles[problem.id] = f"{problem.code} {problem.name}"
        self._starts[self._titles[problem.id]] = seconds(problem.since)
        cause = self._titles.get(problem.cause, "")
        if problem.planned and problem.pending:
            return
        self._causes[key] = cause
        entries = self._entries[key]
        last = entries[-1] if entries else None
        if last is not None and (not last.HasField("end") or abs(self._now - seconds(last.end)) < RESOLVE_AFTER):
            entries[-1] = _continued(last, problem, cause)
            return
        entries.append(_opened(problem, cause, last, self._now))
        if len(entries) > MAX_OF_ONE_PROBLEM:
            _merge_shortest_pair(entries)

    def finish(self) -> tuple[list[PastProblem], list[str]]:
        """End the entries of cleared problems. Return the entries to write, and the ids of those to remove."""
        self._prefer_earlier_causes()
        kept = {}
        for key, entries in self._entries.items():
            if key not in self._listed and not entries[-1].HasField("end"):
                entries[-1] = copy.deepcopy(entries[-1])
                entries[-1].end.CopyFrom(timestamp(max(self._now, seconds(entries[-1].start))))
            kept.update({entry.id: entry for entry in entries if not is_expired(entry, self._now)})
        for entry in _excess([entry for entry in kept.values() if entry.HasField("end")]):
            del kept[entry.id]
        changed = [entry for entry in kept.values() if entry is not self._stored.get(entry.id)]
        return changed, sorted(self._stored.keys() - kept.keys())

    def _prefer_earlier_causes(self) -> None:
        """Replace a recorded cause with one that began before it. A problem is no cause while it is pending."""
        for key, cause in self._causes.items():
            entries = self._entries[key]
            recorded_start = self._starts.get(entries[-1].cause)
            if cause and recorded_start is not None and self._starts[cause] < recorded_start:
                entries[-1] = copy.deepcopy(entries[-1])
                entries[-1].cause = cause


def is_expired(entry: PastProblem, now: float) -> bool:
    return entry.HasField("end") and now - seconds(entry.end) > HISTORY_SECONDS


def _opened(problem: Problem, cause: str, previous: PastProblem | None, now: float) -> PastProblem:
    sequence = 1 if previous is None else previous.sequence + 1
    # A problem whose outages add up keeps its first start time in the list.
    overlaps = previous is not None and seconds(problem.since) < seconds(previous.end)
    entry = PastProblem(
        id=f"{problem.id} {problem.code} {sequence}",
        problem_id=problem.id,
        sequence=sequence,
        code=problem.code,
        severity=problem.severity,
        kind=problem.kind,
        name=problem.name,
        stack=problem.stack,
        admin_only=problem.admin_only,
        start=timestamp(now) if overlaps else problem.since,
        occurrences=1,
        cause=cause,
    )
    write_list(entry, "texts", [read_field(problem, "text")])
    return entry


def _continued(entry: PastProblem, problem: Problem, cause: str) -> PastProblem:
    """Return an open entry that covers the problem, which is `entry` itself if that needs no change."""
    is_worse = problem.severity > entry.severity
    texts = _distinct([problem.text, *entry.texts] if is_worse else [*entry.texts, problem.text])
    cause = entry.cause or cause
    if not is_worse and (texts, cause) == (list(entry.texts), entry.cause) and not entry.HasField("end"):
        return entry
    continued = copy.deepcopy(entry)
    _set_texts(continued, texts, read_field(problem, "text"))
    continued.cause = cause
    continued.severity = max(entry.severity, problem.severity)
    if entry.HasField("end"):
        continued.ClearField("end")
        continued.occurrences += 1
    return continued


def _merge_shortest_pair(entries: list[PastProblem]) -> None:
    """Merge the two older neighbours that span the least time, so that a long or isolated outage keeps its times."""
    spans = [seconds(second.end) - seconds(first.start) for first, second in pairwise(entries[:-_NEVER_MERGED])]
    index = spans.index(min(spans))
    entries[index : index + 2] = [_merged(entries[index], entries[index + 1])]


def _merged(first: PastProblem, second: PastProblem) -> PastProblem:
    merged = copy.deepcopy(first)
    _set_texts(merged, _distinct([*first.texts, *second.texts]), *read_list(second, "texts"))
    merged.severity = max(first.severity, second.severity)
    merged.cause = first.cause or second.cause
    merged.occurrences += second.occurrences
    merged.end.CopyFrom(second.end)
    return merged


def _set_texts(entry: PastProblem, texts: Iterable[str], *added: Diagnostic) -> None:
    """Set the entry's texts, each of which is one of its own or an added one."""
    records = {str(record): record for record in (*read_list(entry, "texts"), *added)}
    write_list(entry, "texts", [records[text] for text in texts])


def _distinct(texts: Iterable[str]) -> list[str]:
    """Return the first text of each reason. A text that only begins another one, without its reason, is left out."""
    by_wording: dict[str, str] = {}
    for text in texts:
        by_wording.setdefault(_FIGURES.sub("", text), text)
    summaries = {wording.partition(": ")[0] for wording in by_wording if ": " in wording}
    return [text for wording, text in by_wording.items() if wording not in summaries][:MAX_TEXTS]


def _excess(ended: list[PastProblem]) -> Iterator[PastProblem]:
    """Yield the entries beyond MAX_ENDED: the oldest of the most frequent code.

    The many consequences of one failure then displace neither their cause nor other incidents.
    """
    by_code: defaultdict[str, list[PastProblem]] = defaultdict(list)
    for entry in sorted(ended, key=lambda entry: -entry.end.seconds):
        by_code[entry.code].append(entry)
    for _ in range(len(ended) - MAX_ENDED):
        yield max(by_code.values(), key=len).pop()
