"""The runner's pytest plugin. It resumes a run, orders the tests, admits them by load, and records their results."""

import fcntl
import json
import os
import re
from collections import Counter
from collections.abc import Generator
from pathlib import Path

import pytest

from tests.runner import admission, cpu, durations, history, records, summary
from tests.runner.records import Result

_CPU_READING = pytest.StashKey[float]()
_SLOT = pytest.StashKey[admission.Slot]()


def pytest_addoption(parser: pytest.Parser) -> None:
    parser.addoption("--record", type=Path, required=True, help="append a line of JSON for each test to this file")
    parser.addoption("--slots", type=Path, help="start tests only as the load allows, with lock files in this folder")
    parser.addoption("--resume", type=Path, help="leave out the files whose tests have all passed in this record")
    parser.addoption("--override-timeout", type=int, help="seconds for every test, even for one with its own timeout")


def pytest_configure(config: pytest.Config) -> None:
    # Workers of pytest-xdist send their reports to the main process, which alone writes the record.
    if not hasattr(config, "workerinput"):
        config.pluginmanager.register(_Recorder(config.getoption("record").absolute()))
    elif folder := config.getoption("slots"):
        config.stash[_SLOT] = admission.Slot(Path(folder).absolute())


@pytest.hookimpl(wrapper=True)
def pytest_make_collect_report(collector: pytest.Collector) -> Generator[None, object, object]:
    """Let one worker at a time import a test file, so that only the first one rewrites and compiles it."""
    if not isinstance(collector, pytest.Module):
        return (yield)
    with collector.path.open() as source:
        fcntl.flock(source, fcntl.LOCK_EX)
        return (yield)


def pytest_itemcollected(item: pytest.Item) -> None:
    if seconds := item.config.getoption("override_timeout"):
        item.add_marker(pytest.mark.timeout(seconds), append=False)


@pytest.hookimpl(trylast=True)
def pytest_collection_modifyitems(config: pytest.Config, items: list[pytest.Item]) -> None:
    if record := config.getoption("resume"):
        items[:] = _in_unfinished_files(items, history.outcomes(record))
    items[:] = _longest_first(items)


@pytest.hookimpl(wrapper=True)
def pytest_collection(session: pytest.Session) -> Generator[None, object, object]:
    """List the selected tests, unless the collection is aborted. `pytest_collection_finish` is called even then."""
    result = yield
    # The main process of pytest-xdist collects nothing, and every worker writes the same list.
    if not session.config.pluginmanager.has_plugin("dsession"):
        selection = records.selection_of(session.config.getoption("record"))
        draft = selection.with_suffix(f".{os.getpid()}")
        draft.write_text(json.dumps([_test_id(item.nodeid) for item in session.items]))
        draft.replace(selection)
    return result


def _in_unfinished_files(items: list[pytest.Item], outcomes: dict[str, str]) -> list[pytest.Item]:
    """Return all tests of each file in which some test has not passed. A file's tests may depend on each other."""
    unfinished = {item.path for item in items if outcomes.get(_test_id(item.nodeid)) not in ("passed", "flaky")}
    return [item for item in items if item.path in unfinished]


def _test_id(nodeid: str) -> str:
    """Return a test's id without the name of its group, which pytest-xdist appends."""
    return re.sub(r"@[\w.-]+$", "", nodeid)


def _longest_first(items: list[pytest.Item]) -> list[pytest.Item]:
    """Sort by expected duration. The tests of a group or file share fixtures, so they stay together and in order."""
    table = durations.load()
    seconds: Counter[object] = Counter()
    batches: dict[object, list[pytest.Item]] = {}
    for item in items:
        batch: object = (item.nodeid.partition("::")[0], _is_slow(item))
        expected = durations.estimate(table, *batch)
        if group := _group(item):
            # One worker runs all tests of a group.
            batch = group
            seconds[batch] += expected.average
        else:
            seconds[batch] = expected.longest
        batches.setdefault(batch, []).append(item)
    return [item for batch, _ in seconds.most_common() for item in batches[batch]]


def _is_slow(item: pytest.Item) -> bool:
    return item.get_closest_marker("slow") is not None


def _group(item: pytest.Item | None) -> str | None:
    marker = item.get_closest_marker("xdist_group") if item else None
    return marker.args[0] if marker else None


# As the outermost wrapper, this waits for a slot before the test's timeout starts.
@pytest.hookimpl(wrapper=True, tryfirst=True)
def pytest_runtest_protocol(item: pytest.Item, nextitem: pytest.Item | None) -> Generator[None, object, object]:
    if slot := item.config.stash.get(_SLOT, None):
        slot.acquire()
    item.stash[_CPU_READING] = cpu.used_seconds()
    try:
        return (yield)
    finally:
        # A group keeps its slot, because its lab keeps running between the tests.
        if slot and not (_group(item) and _group(item) == _group(nextitem)):
            slot.release()


@pytest.hookimpl(wrapper=True)
def pytest_runtest_makereport(item: pytest.Item) -> Generator[None, pytest.TestReport, pytest.TestReport]:
    report = yield
    report.slow = _is_slow(item)
    # The reading drops when a teardown ends processes that nobody waits for, such as a browser's. The teardown is
    # therefore measured apart.
    if report.when != "setup":
        reading = cpu.used_seconds()
        report.cpu_seconds = max(0.0, reading - item.stash[_CPU_READING])
        item.stash[_CPU_READING] = reading
    return report


class _Recorder:
    """Writes each result as soon as the test ends, and the report of each failure to a file beside the record."""

    def __init__(self, record: Path) -> None:
        self._record = record
        self._running: dict[str, Result] = {}

    def pytest_collectreport(self, report: pytest.CollectReport) -> None:
        if report.failed:
            self._save_failure(report)
            records.append(self._record, Result(report.nodeid, outcome="failed"))

    def pytest_runtest_logreport(self, report: pytest.TestReport) -> None:
        test = _test_id(report.nodeid)
        result = self._running.setdefault(test, Result(test, getattr(report, "slow", False), outcome="not run"))
        result.seconds += report.duration
        result.cpu_seconds += getattr(report, "cpu_seconds", 0.0)
        if (report.when == "call" or not report.passed) and result.outcome != "failed":
            result.outcome = report.outcome
        if report.failed:
            self._save_failure(report)
        if report.skipped:
            result.skip_reason = summary.skip_reason(report)
        if report.when == "setup":
            result.setup_seconds = report.duration
        elif report.when != "call":
            # The report is of the teardown, or of a worker that crashed.
            records.append(self._record, self._running.pop(test))

    def _save_failure(self, report: pytest.CollectReport | pytest.TestReport) -> None:
        sections = [f"--- {title}\n{text}" for title, text in report.sections]
        with self._record.with_suffix(".failures").open("a", errors="backslashreplace") as file:
            print(f"=== {report.nodeid}", report.longreprtext, *sections, sep="\n", file=file)
