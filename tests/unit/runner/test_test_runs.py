"""The test runner hides no skip, failure or second attempt. Most tests run it in a small project."""

import os
import re
from pathlib import Path
from types import SimpleNamespace

import pytest

from tests.runner import admission, durations, records
from tests.runner.durations import Duration
from tests.runner.records import Result
from tests.unit.runner.projects import FAILS_ONCE, NEEDS, ROOT, run

pytestmark = pytest.mark.slow
LOSES_A_PROCESS = """
from tests.runner import cpu

def test_it(request):
    cpu.other_sources.append(lambda: 100)
    request.addfinalizer(cpu.other_sources.clear)
"""
WAITS_FOR_A_LAB = """
import pytest

@pytest.mark.timeout(0.00001)
def test_waits(): assert open("pipe").read()

def test_fails(): assert False
"""
WAITS_FOR_A_SIMULATION = """
import pytest

@pytest.mark.timeout(120)
def test_waits(): assert open("pipe").read()

def test_fails(): assert False
"""
FAILS_THEN_HANGS = """
import signal
from pathlib import Path

def test_fails(): assert False

def test_hangs():
    Path("pipe").write_text("hanging")
    signal.pause()
"""
PRESSES_CTRL_C = """
import os, signal

def test_it():
    open("pipe").read()
    os.killpg(0, signal.SIGINT)
    signal.pause()
"""
IS_LIMITED = """
open("imported", "w").close()

def test_page(request): assert request.node.get_closest_marker("timeout").args == (60,)
"""


def run_queues(project: Path, *arguments: str, jobs: int = 0) -> tuple[int, str]:
    return run(project, "eager", f"--jobs={jobs}", "--unit-jobs=0", *arguments)


def test_a_missing_tool_is_a_named_skip_and_a_failure_in_ci(project: Path) -> None:
    (project / "tests/unit/test_it.py").write_text(NEEDS)
    status, output = run_queues(project, "tests/unit")
    assert status == 0
    assert "  tests/unit/test_it.py::test_proxy: needs haproxy" in output.splitlines()[-4:]
    status, output = run(project, "pytest", "tests", ci="true")
    assert status == 1
    assert "needs haproxy, and CI skips no test" in output


def test_ci_runs_each_test_once_and_plain_pytest_runs_the_core(project: Path) -> None:
    (project / "tests/cluster/journeys").mkdir()
    (project / "tests/cluster/journeys/test_a.py").write_text("def test_journey(): pass")
    (project / "tests/cluster/test_b.py").write_text("def test_lab(): pass")
    (project / "tests/unit/stacks/test_c.py").write_text(
        f"{NEEDS}def test_pure(): pass\n@pytest.mark.slow\ndef test_long(): pass"
    )
    (project / "tests/simulation/test_e.py").write_text("def test_simulated(): pass")
    (project / "tests/unit/stacks_page").mkdir()
    (project / "tests/unit/stacks_page/test_d.py").write_text(IS_LIMITED)

    def ran(suite):
        assert run_queues(project, f"--suite={suite}")[0] == 0
        results = records.read(*(project / records.FOLDER / suite).glob("*.jsonl"))
        return sorted(result.test.partition("::test_")[2] for result in results)

    def collected(*arguments):
        return re.findall(r"::test_(\w+)", run(project, "pytest", "-q", "--collect-only", *arguments)[1])

    assert ran("core") == collected() == ["journey", "pure"]
    assert not (project / "imported").exists()
    assert ran("gate") == ["lab", "long", "page", "proxy", "simulated"]
    assert collected("--suite=short") == ["journey", "simulated", "pure", "page"]
    assert re.search(r"\n7 tests, 0.\d CPU minutes\n$", run(project, "tests.runner.totals")[1])


def test_mutation_testing_names_the_condition_that_no_test_needs(project: Path) -> None:
    (project / "tests/mutation").symlink_to(ROOT / "tests/mutation")
    (project / "ports.py").write_text("def is_valid(port) -> bool:\n    return port > 0 and port < 65536\n")
    test = "from ports import is_valid\ndef test_it(): is_valid(70000); assert is_valid(80) and not is_valid(0)"
    (project / "tests/unit/test_it.py").write_text(test)
    assert [line for line in run(project, "tests.mutation", "ports.py", "--tests=tests")[1].splitlines() if line] == [
        "survives: ports.py:2: `port < 65536` becomes `port <= 65536` (reached by 1 tests)",
        "survives: ports.py:2: `port < 65536` becomes `True` (reached by 1 tests)",
        "ports.py: 4 of 6 caught (seed 1)",
    ]


@pytest.mark.parametrize(("check", "caught"), [("is not None", 0), ("== [3]", 3)])
def test_mutants_drop_statements_and_terms_and_swap_arguments(project: Path, check: str, caught: int) -> None:
    (project / "tests/mutation").symlink_to(ROOT / "tests/mutation")
    (project / "sizes.py").write_text(
        "def free(total: int, used: int) -> int | None: return total - used\n"
        "def record(sizes: list): sizes.append(free(5, 2)); return sizes\n"
    )
    (project / "tests/unit/test_it.py").write_text(f"import sizes\ndef test_it(): assert sizes.record([]) {check}")
    assert f"sizes.py: {caught} of 3 caught" in run(project, "tests.mutation", "sizes.py", "--tests=tests")[1]


@pytest.mark.needs("root", "CAP_SYS_ADMIN")
def test_a_mount_that_a_mutant_leaves_does_not_affect_the_next_mutant(project: Path) -> None:
    (project / "tests/mutation").symlink_to(ROOT / "tests/mutation")
    (project / "disks.py").write_text(
        "from subprocess import check_call\n"
        "def probe(path):\n"
        "    path.mkdir(); check_call(['mount', '-t', 'tmpfs', 'none', path]); check_call(['umount', path]); print()\n"
    )
    test = "import disks\ndef test_it(tmp_path): disks.probe(tmp_path / 'a disk')"
    (project / "tests/unit/test_it.py").write_text(test)
    assert "disks.py: 2 of 4 caught" in run(project, "tests.mutation", "disks.py", "--tests=tests")[1]


def test_a_unit_test_is_not_run_again(project: Path) -> None:
    (project / "tests/unit/test_it.py").write_text(FAILS_ONCE)
    status, output = run_queues(project, "tests/unit")
    assert status == 1
    assert re.search(r"\n0 run again.*\n0 passed, 1 failed, 0 skipped\n$", output)


def test_a_cluster_test_is_run_again_counted_and_named_last(project: Path) -> None:
    grouped = "import pytest\npytestmark = pytest.mark.xdist_group('lab')\n"
    (project / "tests/cluster/test_it.py").write_text(grouped + FAILS_ONCE)
    status, output = run_queues(project, "--suite=gate", "tests/cluster", jobs=1)
    assert status == 0
    assert re.search(r"\n1 run again.*\n1 passed, 0 failed, 0 skipped\n", output)
    for printed in (output, run(project, "tests.runner.totals")[1]):
        assert re.search(r"\nFLAKY.*\n  tests/cluster/test_it.py::test_fails_once\n$", printed)


@pytest.mark.parametrize(
    ("source", "arguments"),
    [
        ("def test_it(): assert False", ()),
        ("import no_such_module", ()),
        ("def test_it(): pass", ("-k", "another")),
        (FAILS_ONCE + "def test_never_reached(): assert False", ("-x",)),
        ("def test_it(): assert False", ("--setup-plan",)),
        (FAILS_ONCE + "    import pytest; pytest.skip('busy')", ()),
    ],
    ids=["fails twice", "import error", "no test selected", "stopped early", "not called", "then skips"],
)
def test_a_failure_or_an_incomplete_run_exits_with_status_1(
    project: Path, source: str, arguments: tuple[str, ...]
) -> None:
    (project / "tests/cluster/test_it.py").write_text(source)
    assert run_queues(project, "tests/cluster", *arguments)[0] == 1


@pytest.mark.parametrize("ending", ["os.kill(os.getpid(), 9)", "raise SystemExit"])
def test_a_queue_whose_workers_die_during_collection_fails_the_run(project: Path, ending: str) -> None:
    (project / "tests/unit/test_a.py").write_text(f"import os\n{ending}")
    (project / "tests/cluster/test_b.py").write_text("def test_it(): pass")
    arguments = "--jobs=0", "--unit-jobs=1", "--max-worker-restart=0", "tests/unit", "tests/cluster"
    status, output = run(project, "tests.runner", *arguments)
    assert status == 1
    assert "Not run to the end:\n  unit tests and simulations\n" in output


def test_simulations_run_once_beside_the_labs_and_can_fail_the_run(project: Path) -> None:
    (project / "tests/cluster/test_a.py").write_text("def test_it(): open('pipe', 'w').write('ready')")
    (project / "tests/simulation/test_b.py").write_text(WAITS_FOR_A_LAB)
    os.mkfifo(project / "pipe")
    status, output = run_queues(project)
    assert status == 1
    assert "Failed:\n  tests/simulation/test_b.py::test_fails\n" in output
    assert output.endswith("2 passed, 1 failed, 0 skipped\n")


def test_simulations_run_beside_the_cluster_tests_and_are_stopped_if_those_fail(project: Path) -> None:
    (project / "tests/simulation/test_a.py").write_text(FAILS_THEN_HANGS)
    (project / "tests/cluster/test_b.py").write_text(WAITS_FOR_A_SIMULATION)
    os.mkfifo(project / "pipe")
    status, output = run_queues(project)
    assert status == 1
    assert "Not run to the end:\n  simulations\n" in output
    waited, _ = records.read(project / records.FOLDER / "all/cluster.jsonl")
    assert waited.outcome == "passed"


@pytest.mark.parametrize(("arguments", "status"), [((), 1), (("-k", "test_it"), 0)], ids=["all", "filtered"])
def test_only_a_filtered_run_may_have_no_simulation(project: Path, arguments: tuple[str, ...], status: int) -> None:
    (project / "tests/unit/test_a.py").write_text("def test_it(): pass")
    assert run_queues(project, "--no-cluster", *arguments)[0] == status


def test_an_interrupted_run_stops_its_background_queue_and_lists_the_failures(project: Path) -> None:
    (project / "tests/cluster/journeys").mkdir()
    (project / "tests/cluster/journeys/test_a.py").write_text(FAILS_THEN_HANGS)
    (project / "tests/unit/stacks/test_b.py").write_text(PRESSES_CTRL_C)
    os.mkfifo(project / "pipe")
    status, output = run_queues(project, "--suite=core")
    assert status == 1
    assert "Failed:\n  tests/cluster/journeys/test_a.py::test_fails\n" in output


def test_long_files_run_first_and_the_cpu_time_of_children_is_recorded(project: Path) -> None:
    child = "import time\\nwhile time.process_time() < 0.2: pass"
    source = f"import subprocess, sys\ndef test_it(): subprocess.run([sys.executable, '-c', '{child}'])\n"
    (project / "tests/cluster/test_a.py").write_text("def test_it(): pass")
    (project / "tests/cluster/test_b.py").write_text(source)
    (project / "tests/runner/durations.txt").write_text("#\ntests/cluster/test_b.py short 9 9\n")
    assert run_queues(project, "tests/cluster")[0] == 0
    first, second = records.read(project / records.FOLDER / "all/cluster.jsonl")
    assert (first.file, second.file) == ("tests/cluster/test_b.py", "tests/cluster/test_a.py")
    assert first.cpu_seconds >= 0.15


def test_a_test_keeps_its_cpu_time_if_its_teardown_loses_that_of_a_process(project: Path) -> None:
    (project / "tests/unit/test_it.py").write_text(LOSES_A_PROCESS)
    assert run_queues(project, "tests/unit")[0] == 0
    [result] = records.read(project / records.FOLDER / "all/unit.jsonl")
    assert result.cpu_seconds >= 100


def test_a_run_updates_only_the_durations_of_its_own_files() -> None:
    table = {("a.py", False): Duration(9, 9), ("b.py", False): Duration(5, 5), ("c.py", False): Duration(5, 5)}
    results = [
        Result("a.py::x", seconds=2, cpu_seconds=1),
        Result("a.py::y", seconds=6, cpu_seconds=2),
        Result("c.py::x", seconds=0.1),
    ]
    assert durations.updated(table, results) == {("a.py", False): Duration(4, 6, 3), ("b.py", False): Duration(5, 5)}


@pytest.mark.parametrize(
    ("column", "own_nice", "admitted"),
    [(0, 0, False), (1, 0, True), (1, 10, False), (3, 0, True)],
    ids=["user", "nice", "nice as the tests", "idle"],
)
def test_an_additional_test_starts_only_while_there_is_spare_cpu(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, column: int, own_nice: int, admitted: bool
) -> None:
    stat, polls = tmp_path / "stat", []
    stat.write_text("cpu" + " 0" * 8)

    def pass_a_second(_: float) -> None:
        polls.append(None)
        stat.write_text(" ".join(["cpu", *(str(100 * len(polls) * (index == column)) for index in range(8))]))
        if len(polls) == 100:
            slots[0].release()

    monkeypatch.setattr(admission, "time", SimpleNamespace(sleep=pass_a_second, monotonic=lambda: len(polls)))
    monkeypatch.setattr(os, "nice", lambda _: own_nice)
    slots = [admission.Slot(tmp_path, stat) for _ in range(admission.ALWAYS_ADMITTED + 1)]
    for slot in slots:
        slot.acquire()
    assert (len(polls) < 100) == admitted
    for slot in slots:
        slot.release()


@pytest.mark.parametrize(
    ("marker", "accepted"),
    [
        ("@pytest.mark.parametrize('seed', [0, *soak([1])])", True),
        ("@pytest.mark.parametrize('seed', soak([0, 1]))", False),
        ("@pytest.mark.soak\n@pytest.mark.parametrize('seed', [0])", False),
        ("pytestmark = pytest.mark.soak\n@pytest.mark.parametrize('seed', [0])", False),
    ],
    ids=["extra seeds", "every seed", "function", "module"],
)
def test_a_test_that_only_soak_would_run_is_refused(project: Path, marker: str, accepted: bool) -> None:
    source = f"import pytest\nfrom tests.examples import soak\n{marker}\ndef test_seeds(seed): pass\n"
    (project / "tests/unit/test_it.py").write_text(source)
    status, output = run(project, "pytest", "tests")
    assert (status == 0, "the full run has no case of test_seeds" in output) == (accepted, not accepted)


def test_no_module_imports_names_from_a_test_module() -> None:
    """Shared code belongs in a support module, so that a test file can change without breaking others."""
    imports = re.compile(r"^\s*from tests\.[\w.]*\btest_\w+ import", re.MULTILINE)
    sources = (path for folder in ("tests", "bench") for path in (ROOT / folder).rglob("*.py"))
    assert [str(path.relative_to(ROOT)) for path in sources if imports.search(path.read_text())] == []
