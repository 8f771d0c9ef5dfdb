"""The tests that `make quick` chooses for a change."""

import re
import subprocess
from pathlib import Path

import pytest

from tests.runner import quick, selection

ROOT = Path(__file__).parents[2]


@pytest.fixture(autouse=True)
def _in_root(monkeypatch):
    monkeypatch.chdir(ROOT)


@pytest.mark.slow
def test_each_module_of_specs_gets_the_tests_that_import_it_first():
    imported = {
        test: set(re.findall(r"^from (flota\.specs[\w.]+) import", test.read_text(), re.MULTILINE))
        for test in Path("tests/unit").rglob("test_*.py")
    }
    for module in sorted(Path("flota/specs").rglob("[!_]*.py"))[::4]:
        name = ".".join(module.with_suffix("").parts)
        importers = {test for test, names in imported.items() if name in names}
        chosen = quick.plan([module])
        assert chosen.tests, module
        assert importers <= set(chosen.tests) or len(importers) > quick.MAX_FILES, module


@pytest.mark.slow
def test_the_limit_is_shared_among_changes_and_the_rest_is_named():
    changes = [Path("proto/flota/v1/types.proto"), Path("manager/raft/core.py"), Path("LICENSE")]
    chosen = quick.plan(changes, max_files=4)
    assert (len(chosen.tests), chosen.untested) == (4, [Path("LICENSE")])
    assert sum(test.is_relative_to("tests/unit/manager/raft") for test in chosen.tests) >= 2
    assert {*chosen.tests, *chosen.left_out} == {test for change in changes for test in selection.distances(change)}


@pytest.mark.slow
def test_a_command_that_is_loaded_by_name_gets_the_tests_of_the_command_line():
    chosen = quick.plan([Path("flota/cli/commands/volume_promote.py")])
    assert any(test.is_relative_to("tests/unit/cli") for test in chosen.tests)


@pytest.mark.slow
@pytest.mark.parametrize(
    ("change", "test"),
    [
        ("manager/orchestrator/update/endings.py", "manager/orchestrator/test_update_rules.py"),
        ("flota/cli/commands/stack_deploy.py", "cli/test_stack.py"),
        ("docs/reference/metrics.md", "node/test_metrics_page.py"),
        ("docs", "test_docs.py"),
    ],
)
def test_the_tests_about_a_change_are_within_the_limit(change, test):
    assert Path("tests/unit", test) in quick.plan([Path(change)]).tests


@pytest.mark.parametrize(("branch", "changes"), [("main", ["año.py", "new.py"]), ("trunk", ["año.py"])])
def test_changes_are_those_since_main_and_a_missing_main_is_reported(tmp_path, monkeypatch, capsys, branch, changes):
    commit = "git -c user.name=test -c user.email=test@example.test commit -q --allow-empty -m change"
    script = f"git init -qb {branch}; {commit}; git switch -qc topic; touch new.py; git add .; {commit}; touch año.py"
    subprocess.run(["sh", "-ec", script], cwd=tmp_path, check=True)
    monkeypatch.chdir(tmp_path)
    assert quick._changed_files() == list(map(Path, changes))
    assert ("no branch main" in capsys.readouterr().out) == (branch != "main")


@pytest.mark.parametrize("name", ["/", "/etc", "../..", "manager/rafts"])
def test_a_package_must_be_inside_the_checkout(name):
    with pytest.raises(SystemExit, match="there is no package"):
        quick._named_package(name)
    assert quick._named_package("manager.raft") == Path("flota/manager/raft")


@pytest.mark.parametrize(
    ("change", "typed", "tests"),
    [
        ("manager/raft/core.py", {"flota.manager.raft"}, {"unit/manager/raft/test_core.py"}),
        ("manager/process.py", {"flota.manager"}, {"unit/manager/test_process.py"}),
        ("flota/manager", {"flota.manager"}, {"unit/manager/test_process.py", "unit/manager/raft/test_core.py"}),
        (
            "manager/volumes/homes.py",
            {"flota.manager.volumes"},
            {"simulation/test_homes.py", "unit/manager/test_process.py"},
        ),
        ("manager/changes/feed.py", {"flota.manager.changes"}, {"unit/manager/test_process.py"}),
        ("flota/lab/init.py", {"flota.lab"}, set()),
        ("tests/unit/manager/raft/test_core.py", set(), {"unit/manager/raft/test_core.py"}),
        ("tests/unit/manager/raft/disks.py", set(), {"unit/manager/raft/test_core.py"}),
        ("tests/unit/manager/test_deleted.py", set(), set()),
        ("tests/cluster/test_labs.py", set(), set()),
    ],
)
def test_make_quick_chooses_the_checks_for_a_change(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, change: str, typed: set[str], tests: set[str]
) -> None:
    packages = ("", "lab", "manager", "manager/raft", "manager/volumes", "manager/changes")
    files = {f"flota/{package}/__init__.py": "" for package in packages} | {
        "tests/unit/manager/test_process.py": "",
        "tests/unit/manager/raft/test_core.py": "from tests.unit.manager.raft import (\n    clocks,\n    disks,\n)",
        "tests/simulation/test_homes.py": "from flota.manager.volumes.homes import Homes",
    }
    for name, text in files.items():
        (tmp_path / name).parent.mkdir(parents=True, exist_ok=True)
        (tmp_path / name).write_text(text)
    monkeypatch.chdir(tmp_path)
    untested = [] if tests else [Path(change)]
    chosen = quick.plan([Path(change)])
    assert (chosen.typed, chosen.untested) == (typed, untested)
    assert set(chosen.tests) == {Path("tests", name) for name in tests}
