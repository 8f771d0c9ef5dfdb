"""The in-memory log: the entries after the last snapshot, and the stable, committed and applied indices.

Theory of operation. The log holds `first_index` … `last_index`. Earlier entries are in the snapshot (dissertation, 5),
of which the log knows only the index and term. applied ≤ committed ≤ last_index, and committed entries are never
truncated (`append` asserts this; 3.6.3). `stable` is the last index on disk. An index and a term identify an entry and
all entries before it (log matching, 3.5), so the search for a common prefix can skip a term at a time. Some entries
that a snapshot covers may be kept for slightly lagging followers.

This module only does bookkeeping. The core's driver (node.py) writes the durable log (storage.py) from each `Ready`.
"""

from collections.abc import Sequence

from flota.v1.raft_pb2 import Entry, SnapshotMeta, TermStart

# The number of terms whose starts outlast compaction.
_KEPT_TERMS = 100


class Compacted(Exception):
    """The requested entry was compacted into a snapshot."""


class RaftLog:
    """Entries first_index … last_index; everything before is in the snapshot."""

    def __init__(self, snapshot: SnapshotMeta | None = None, entries: Sequence[Entry] = (), commit: int = 0) -> None:
        self.snapshot = snapshot or SnapshotMeta()
        self._entries: list[Entry] = list(entries)
        # Index and term before the first entry kept. Entries below a snapshot may be kept for slow followers.
        first = self._entries[0] if self._entries else None
        self._before = first.index - 1 if first else self.snapshot.index
        self._before_term = self.snapshot.term if self._before == self.snapshot.index else 0
        self.stable = self.last_index
        self.committed = max(commit, self.snapshot.index)
        self.applied = self.snapshot.index
        # The first entries of the newest terms, by which members compare their logs (history.py).
        self.term_starts = list(self.snapshot.term_starts)
        self._note_terms([entry for entry in self._entries if entry.index > self.snapshot.index], self.snapshot.term)

    def _note_terms(self, entries: Sequence[Entry], previous_term: int | None) -> None:
        for entry in entries:
            if entry.term != previous_term:
                self.term_starts.append(TermStart(index=entry.index, term=entry.term, incarnation=entry.proposal_id))
                del self.term_starts[:-_KEPT_TERMS]
                previous_term = entry.term

    def term_starts_until(self, index: int) -> list[TermStart]:
        """The term starts at or before `index`."""
        return [start for start in self.term_starts if start.index <= index]

    @property
    def first_index(self) -> int:
        """The index of the first retained entry, or of the next entry if the log is empty."""
        return self._before + 1

    @property
    def last_index(self) -> int:
        """Index of the newest entry."""
        return self._before + len(self._entries)

    @property
    def last_term(self) -> int:
        """Term of the newest entry."""
        term = self.term(self.last_index)
        assert term is not None
        return term

    def term(self, index: int) -> int | None:
        """Term of the entry at `index`; None when it is compacted away or not there yet."""
        if index == self.snapshot.index:
            return self.snapshot.term
        if index == self._before:
            return self._before_term if self._before_term or index == 0 else None
        if self._before < index <= self.last_index:
            return self._entries[index - self._before - 1].term
        return None

    def slice(self, first: int, last: int, max_bytes: int | None = None) -> list[Entry]:
        """Return the entries first…last (inclusive), limited to `max_bytes` but at least one. Raises Compacted."""
        if first < self.first_index:
            raise Compacted(f"entry {first} is compacted; the first kept is {self.first_index}")
        found = self._entries[first - self.first_index : last - self._before]
        if max_bytes is None or not found:
            return found
        size, count = 0, 0
        for entry in found:
            size += len(entry.data) + 32
            if count and size > max_bytes:
                break
            count += 1
        return found[:count]

    def append(self, entries: Sequence[Entry]) -> None:
        """Store entries at their indices, truncating any existing entries from the first of them onwards (3.5)."""
        if not entries:
            return
        first = entries[0].index
        assert self.committed < first <= self.last_index + 1
        if first <= self.last_index:
            del self._entries[first - self.first_index :]
            self.stable = min(self.stable, first - 1)
            self.term_starts = self.term_starts_until(first - 1)
        self._note_terms(entries, self.term(first - 1))
        self._entries.extend(entries)

    def matches(self, index: int, term: int) -> bool:
        """Whether the entry at `index` has this term."""
        return self.term(index) == term

    def first_conflict(self, entries: Sequence[Entry]) -> int:
        """Position in `entries` of the first one that is new or differs; len(entries) when all are here."""
        for position, entry in enumerate(entries):
            if not self.matches(entry.index, entry.term):
                return position
        return len(entries)

    def find_conflict_by_term(self, index: int, term: int) -> int:
        """Return the last index ≤ `index` whose term is ≤ `term`, where the search for a match resumes (5.3's hint)."""
        index = min(index, self.last_index)
        while index > self._before:
            if (self.term(index) or 0) <= term:
                return index
            index -= 1
        return index

    def is_up_to_date(self, index: int, term: int) -> bool:
        """Whether a candidate whose last entry is this one may get our vote (3.6.1)."""
        return (term, index) >= (self.last_term, self.last_index)

    def index_before_last(self, max_bytes: int, last: int) -> int:
        """Return the index to compact to, so that the remaining entries up to `last` total at most `max_bytes`."""
        for entry in reversed(self.slice(self.first_index, last)):
            if (max_bytes := max_bytes - len(entry.data)) < 0:
                return entry.index
        return self.first_index - 1

    def compact(self, index: int) -> None:
        """Forget entries up to and including `index`, which must be covered by a snapshot."""
        assert index <= self.snapshot.index
        if index <= self._before:
            return
        term = self.term(index)
        assert term is not None
        del self._entries[: index - self._before]
        self._before, self._before_term = index, term

    def took_snapshot(self, meta: SnapshotMeta) -> None:
        """Record that a local snapshot was saved at `meta`. Its entries are kept until `compact`."""
        self.snapshot = meta

    def restore(self, meta: SnapshotMeta) -> None:
        """Replace the whole log with a snapshot from the leader. `applied` advances once the snapshot is installed."""
        self.snapshot = meta
        self._entries.clear()
        self.term_starts = list(meta.term_starts)
        self._before, self._before_term = meta.index, meta.term
        self.stable = self.committed = meta.index
