"""`make test-full` continues where it stopped, and never shows a part as passed on code that it did not run."""

import re
import subprocess

import pytest

from tests.unit.runner.projects import FAILS_ONCE, NEEDS, ROOT, run

pytestmark = [pytest.mark.slow, pytest.mark.needs("git")]
PARTS = """
TESTS = {"unit": ("tests/unit",), "labs": ("tests/cluster",)}
COMMANDS = {"machine": ("sh", "-c", "echo machine >>ran; test ! -e broken")}
NAMES = (*TESTS, *COMMANDS)
"""
# Fails while the file `broken` exists.
FRAGILE = """
import os

def test_first(): print("first", file=open("ran", "a"))

def test_second(): assert not os.path.exists("broken")
"""
STEADY = "def test_steady(): print('steady', file=open('ran', 'a'))"


@pytest.fixture
def clone(project):
    (project / "tests/parts.py").write_text((ROOT / "tests/parts.py").read_text() + PARTS)
    (project / ".gitignore").write_text((ROOT / ".gitignore").read_text() + "ran\nbroken\ntried\n")
    (project / "tests/unit/test_fragile.py").write_text(FRAGILE)
    (project / "tests/unit/test_steady.py").write_text(STEADY)
    subprocess.run(["git", "init", "--quiet"], cwd=project, check=True)
    commit(project)
    return project


def commit(clone):
    script = "git add . && git -c user.name=test -c user.email=test@localhost commit -qm change --allow-empty"
    return subprocess.check_output(["sh", "-c", f"{script} && git rev-parse --short=12 HEAD"], cwd=clone).decode()[:-1]


def full(clone, *arguments, **variables):
    """Return the exit status, the names that the tests have written, and the row of each part."""
    (clone / "ran").write_text("")
    status, output = run(clone, "tests.runner.full", *arguments, "--jobs=0", "--unit-jobs=0", **variables)
    rows = dict(re.findall(r"^  (unit|labs|machine) +(.*)$", output.rpartition("\nParts on")[2], re.MULTILINE))
    return status, sorted((clone / "ran").read_text().split()), rows


def test_a_second_run_repeats_only_the_files_and_parts_that_have_not_passed(clone):
    (clone / "broken").touch()
    status, ran, rows = full(clone, "unit", "machine")
    assert (status, ran) == (1, ["first", "machine", "steady"])
    assert rows == {"unit": "failed", "labs": "not run", "machine": "failed"}
    (clone / "broken").unlink()
    status, ran, rows = full(clone, "unit", "machine")
    assert (status, ran) == (0, ["first", "machine"])
    assert [row.split()[0] for row in rows.values()] == ["passed", "not", "passed"]
    assert full(clone, "unit", "machine") == (0, [], rows)
    listing = run(clone, "tests.runner.full", "--list")[1]
    assert re.search(r"\nFLAKY.*\n  tests/unit/test_fragile.py::test_second\n$", listing)


def test_a_new_commit_needs_a_new_run_and_the_former_pass_is_shown(clone):
    former = commit(clone)
    full(clone, "unit")
    commit(clone)
    status, ran, rows = full(clone, "--list")
    assert (status, ran) == (0, [])
    assert rows["unit"].startswith(f"not run  last passed on {former}")
    assert full(clone, "unit")[:2] == (0, ["first", "steady"])


def test_other_runs_on_the_commit_count_both_for_and_against_a_part(clone):
    assert run(clone, "tests.runner", "--unit-jobs=0", "tests/unit")[0] == 0
    assert full(clone, "unit")[:2] == (0, [])
    (clone / "broken").touch()
    assert run(clone, "tests.runner", "--unit-jobs=0", "tests/unit/test_fragile.py", PROBLEM_CODES="one")[0] == 1
    assert full(clone, "--list")[2]["unit"].startswith("failed")


def test_results_on_uncommitted_files_neither_use_nor_change_those_of_the_commit(clone):
    full(clone, "machine")
    (clone / "notes").touch()
    assert full(clone, "unit", "machine")[:2] == (0, ["first", "machine", "steady"])
    (clone / "notes").unlink()
    assert full(clone, "--list")[2]["unit"] == "not run"


def test_a_run_during_which_a_file_changes_is_not_kept(clone):
    (clone / "tests/cluster/test_it.py").write_text("def test_it(): open('notes', 'w')")
    commit(clone)
    full(clone, "labs")
    (clone / "notes").unlink()
    assert full(clone, "--list")[2]["labs"] == "not run"


def test_a_test_that_was_narrowed_or_not_called_has_not_passed(clone):
    run(clone, "tests.runner", "--unit-jobs=0", "tests/unit", "--setup-plan")
    assert run(clone, "tests.runner", "--unit-jobs=0", "tests/unit", PROBLEM_CODES="one")[0] == 0
    assert full(clone, "unit", PYTEST_ADDOPTS="-k steady")[:2] == (0, ["first", "steady"])


def test_a_part_does_not_pass_by_skipping_a_test_that_lacks_its_tool(clone):
    (clone / "tests/cluster/test_it.py").write_text(NEEDS)
    commit(clone)
    assert run(clone, "tests.runner", "--jobs=0", "tests/cluster")[0] == 0
    status, _, rows = full(clone, "labs")
    assert (status, rows["labs"]) == (1, "failed")


def test_flaky_tests_are_named_last_also_after_later_parts(clone):
    (clone / "tests/cluster/test_it.py").write_text(FAILS_ONCE)
    commit(clone)
    status, output = run(clone, "tests.runner.full", "labs", "machine", "--jobs=0")
    assert status == 0
    assert re.search(r"\nFLAKY.*\n  tests/cluster/test_it.py::test_fails_once\n$", output)
