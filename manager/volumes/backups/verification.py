"""Records restore tests, and decides which failures a test clears and which backups it protects. Pure."""

import hashlib
from collections.abc import Iterable

from flota.manager.volumes.backups import statuses
from flota.specs.volumes.restore_results import clears, state_of
from flota.v1.backups_pb2 import BackupSnapshot, BackupStatus, RestoreTestResult
from flota.v1.objects_pb2 import RestoreTest

# The number of results kept. The limit applies separately to open failures and to other results.
_MAX_RESULTS = 20


def result_of(backup_id: str, commands: Iterable[str], is_custom: bool, error: str) -> RestoreTestResult:
    """Describe a finished test. `backup_id` is empty if no node could run it."""
    digests = sorted(hashlib.sha256(one.encode()).hexdigest()[:16] for one in commands)
    return RestoreTestResult(backup_id=backup_id, commands=digests, custom=is_custom, failed=bool(error), error=error)


def record(status: BackupStatus, result: RestoreTestResult, outcome: RestoreTest, now: float) -> None:
    """Add a restore test's result to `status`. Backups count as failed until later tests clear every failure."""
    results, test = status.test_results, status.restore_test
    if test.error and not open_failure(status):
        # Release 0.3.0 did not record the commands. Assume that they were the plan's.
        results.add(commands=["unknown"], failed=True, error=test.error)
    for earlier in results:
        is_repeated = (earlier.commands, earlier.custom) == (result.commands, result.custom)
        if is_repeated or (not result.failed and clears(result, earlier)):
            earlier.error = ""
    results.append(result)
    _trim(status)
    if not result.failed and (failure := open_failure(status)):
        test.error = failure.error
        if not result.custom:
            statuses.plan_next_test(test, now)
    else:
        statuses.note_test(test, outcome, now, has_run=bool(result.backup_id))


def open_failure(status: BackupStatus) -> RestoreTestResult | None:
    """The newest failure that no test has cleared."""
    return next((one for one in reversed(status.test_results) if one.error), None)


def protected(status: BackupStatus) -> set[str]:
    """The ids of the backups that retention keeps: the last that passed each kind of test.

    Backups without a failed test are preferred.
    """
    results = status.test_results
    passed = [one for one in results if not one.failed]
    good = [one for one in passed if state_of(one.backup_id, results) == BackupSnapshot.TEST_STATE_PASSED]
    return set({(one.custom, bool(one.commands)): one.backup_id for one in (*passed, *good)}.values())


def _trim(status: BackupStatus) -> None:
    results, kept = status.test_results, protected(status)
    last_passes = {
        (one.backup_id, one.custom, bool(one.commands)): index
        for index, one in enumerate(results)
        if one.backup_id in kept and not one.failed
    }
    failures = [index for index, one in enumerate(results) if one.error]
    others = [index for index, one in enumerate(results) if not one.error and index not in last_passes.values()]
    for index in sorted([*failures[:-_MAX_RESULTS], *others[:-_MAX_RESULTS]], reverse=True):
        del results[index]
