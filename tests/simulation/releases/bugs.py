"""Seeded bugs, each with the invariant that must detect it. A bug is a list of (object, name, value) patches."""

from flota.manager.controllers.git_sync import commits, decisions
from flota.manager.controllers.stacks import admission, members
from flota.stacks import difference


def _no_order():
    return [(admission, "in_release_order", lambda changes, *_, **__: list(changes))]


def _rolls_back_writers():
    return [(members, "has_written_data", lambda tables, service: False)]


def _forgets_failed_commits():
    """Compare a revert only with the last good commit, so that the failed commit's changes are not undone."""
    return [(admission.git_sync, "note_commit", lambda tx, name, fields, findings: None)]


def _never_supersedes():
    return [(decisions, "yields_to_commit", lambda release: False)]


def _applies_the_whole_file():
    return [(difference.Baseline, "update_of", lambda self, new, live: difference.Update(new, None))]


def _unrelated_commit_hides_a_failure():
    def with_same_content(status, commit):
        changed = real(status, commit)
        if changed.failed_commit:
            changed.commit, changed.failed_commit = commit, ""
        return changed

    real = commits.with_same_content
    return [(commits, "with_same_content", with_same_content)]


# Maps each bug's name to its patches, the invariant that detects it, and the first seed to try.
BUGS = {
    "no order": (_no_order, "no new code without its migration", 0),
    "rolls back writers": (_rolls_back_writers, "no automatic downgrade of a volume's writer", 1),
    "never supersedes": (_never_supersedes, "the last good commit runs in the end", 2),
    "applies the whole file": (_applies_the_whole_file, "nothing stopped by hand is started", 0),
    "unrelated commit hides a failure": (_unrelated_commit_hides_a_failure, "the state shown is true", 1),
    "forgets failed commits": (_forgets_failed_commits, "the state shown is true", 1),
}
