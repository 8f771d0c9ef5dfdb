"""Hooks for all tests: suites (suites.py), prerequisites (needs.py), skipped tests, and Hypothesis profiles.

Property tests use the same examples in every run. `make soak SEEDS=5000` tries 5000 new random examples for each of
them.
"""

import fcntl
import gc
import os
import signal
import subprocess
import sys
import threading
from collections.abc import Generator
from pathlib import Path

import pytest
from hypothesis import HealthCheck, settings, strategies
from hypothesis.internal.conjecture import providers

from flota.base.lazy_imports import resolve_lazy_imports
from flota.manager.raft import disk_reserve
from flota.specs.enums import settle_enums
from tests import needs, suites
from tests.examples import EXPLORED
from tests.runner import hangs, summary

# Characters of a parameter in a test's id. pytest-xdist sends all ids between its processes, several times each.
_MAX_ID_LENGTH = 60
# Seconds of wall time for a short unit test. Beside busy labs, a test of two seconds can take thirty.
_UNIT_TIMEOUT = pytest.mark.timeout(60)
# The speed of generating examples depends on the machine's load, and must not fail a test.
_IGNORED_CHECKS = [HealthCheck.too_slow, HealthCheck.filter_too_much]

# Tests must not use the developer's CLI context, which may point to a real swarm. Test daemons must not reboot this
# machine.
os.environ["FLOTA_IN_LAB"] = "1"
for _variable in ("FLOTA_CONTEXT", "FLOTA_CREDENTIALS", "FLOTA_REBOOT_COMMAND"):
    os.environ.pop(_variable, None)

# Tests open hundreds of Raft logs in this process, whose reserves would fill the disk. Daemons keep the real size.
disk_reserve._MAX_BYTES = 64 << 10

# Attributes in the trusted namespace need this capability, which a worker has, but root in a container does not.
if needs.is_there("root") and not needs.is_there("CAP_SYS_ADMIN"):
    from flota.worker.volumes import storage_markers

    storage_markers.ATTRIBUTE = "user.flota.mark"

settings.register_profile(
    "steady", derandomize=True, deadline=None, database=None, max_examples=100, suppress_health_check=_IGNORED_CHECKS
)
settings.register_profile(
    "explore", deadline=None, database=None, max_examples=max(1, EXPLORED), suppress_health_check=_IGNORED_CHECKS
)
settings.load_profile("explore" if EXPLORED else "steady")
if not EXPLORED:
    # Hypothesis draws constants from the imported modules. Examples would then depend on the tests that ran before.
    providers.is_local_module_file = lambda path: False


def pytest_addoption(parser: pytest.Parser) -> None:
    parser.addoption("--suite", choices=suites.SUITES, help="core: `make test`; gate: the other tests of CI")


def pytest_configure(config: pytest.Config) -> None:
    if not hasattr(config, "workerinput"):
        # Tests run the same bytecode as a node, also after an edit.
        subprocess.run([sys.executable, "-m", "flota.base.bytecode"], check=True)
    # A shell ignores SIGINT in background jobs, and commands that tests interrupt would inherit that.
    if signal.getsignal(signal.SIGINT) == signal.SIG_IGN and threading.current_thread() is threading.main_thread():
        signal.signal(signal.SIGINT, signal.default_int_handler)


def pytest_ignore_collect(collection_path: Path, config: pytest.Config) -> bool | None:
    # False would override `--ignore`.
    return suites.excludes(config, collection_path) or None


def pytest_make_parametrize_id(val: object) -> str | None:
    """Shorten a long parameter to its beginning and its length. pytest numbers ids that are then equal."""
    if isinstance(val, str | bytes) and len(val) > _MAX_ID_LENGTH:
        return f"{val[:_MAX_ID_LENGTH]!a}... of {len(val)}"
    return None


@pytest.hookimpl(wrapper=True)
def pytest_pycollect_makeitem(name: str) -> Generator[None, object, object]:
    """Refuse a test function that only `make soak` would run: the full run must have a case of every test."""
    cases = yield
    if isinstance(cases, list) and cases and all(case.get_closest_marker("soak") for case in cases):
        pytest.fail(f"the full run has no case of {name}: mark it `slow`, and only extra seeds `soak`", pytrace=False)
    return cases


@pytest.hookimpl(tryfirst=True)
def pytest_collection_modifyitems(config: pytest.Config, items: list[pytest.Item]) -> None:
    """Select the suite. Mark property tests `soak` if FLOTA_SEEDS is set, and otherwise limit short unit tests."""
    suites.select(config, items)
    if any(map(_is_property_test, items)):
        _build_unicode_tables()
    for item in items:
        if EXPLORED:
            if _is_property_test(item):
                item.add_marker("soak")
        elif _is_short_unit_test(item) and not item.get_closest_marker("timeout"):
            item.add_marker(_UNIT_TIMEOUT)


@pytest.hookimpl(wrapper=True, optionalhook=True)
def pytest_timeout_set_timer(item: pytest.Item) -> Generator[None, object, object]:
    """Notice most hangs of a short unit test before its timeout."""
    result = yield
    if item.get_closest_marker("timeout") is _UNIT_TIMEOUT.mark:
        hangs.watch()
    return result


def _is_property_test(item: pytest.Item) -> bool:
    return getattr(getattr(item, "obj", None), "is_hypothesis_test", False)


def _build_unicode_tables() -> None:
    """Let one process fill Hypothesis's cache. That takes seconds, which must not count towards a test's limits."""
    with open(__file__) as lock:
        fcntl.flock(lock, fcntl.LOCK_EX)
        strategies.text().validate()


def _is_short_unit_test(item: pytest.Item) -> bool:
    return item.nodeid.startswith("tests/unit") and suites.is_short(item)


@pytest.hookimpl(wrapper=True)
def pytest_collection() -> Generator[None, object, object]:
    """Finish the imports. Hide the modules and tests from the garbage collector, which would scan them repeatedly."""
    gc.set_threshold(20_000)
    try:
        return (yield)
    finally:
        # A lazy import that is resolved while a test patches its source would keep the patch for all later tests.
        # So a test patches a name in the module that uses it, as with any other import.
        resolve_lazy_imports()
        settle_enums()
        gc.freeze()


@pytest.hookimpl(tryfirst=True)
def pytest_runtest_setup(item: pytest.Item) -> None:
    needs.require(*needs.declared_by(item))


def pytest_terminal_summary(terminalreporter: pytest.TerminalReporter) -> None:
    """List the skipped tests by reason, unless the runner does so at the end of its run."""
    reports = terminalreporter.stats.get("skipped", [])
    if reports and not terminalreporter.config.getoption("record", None):
        terminalreporter.section("skipped")
        for line in summary.skips((report.nodeid, summary.skip_reason(report)) for report in reports):
            terminalreporter.write_line(line)
