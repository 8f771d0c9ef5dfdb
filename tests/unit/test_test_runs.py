"""A test run hides nothing: missing tools and second attempts, in a small project with this one's conftest.py."""

import os
import re
import shutil
import subprocess
import sys
from pathlib import Path

import pytest

ROOT = Path(__file__).parents[2]
FAILS_ONCE = """
from pathlib import Path

def test_fails_once():
    tried = Path("tried").exists()
    Path("tried").touch()
    assert tried
"""
NEEDS = "import pytest\n@pytest.mark.needs('haproxy')\ndef test_proxy(): pass\n"


@pytest.fixture
def project(tmp_path: Path) -> Path:
    for folder in ("unit", "cluster"):
        (tmp_path / "tests" / folder).mkdir(parents=True)
    for name in ("__init__", "again", "conftest", "examples", "needs"):
        shutil.copy(ROOT / f"tests/{name}.py", tmp_path / "tests")
    (tmp_path / "pytest.ini").write_text("[pytest]\npythonpath = .\nmarkers =\n needs\n soak\n")
    return tmp_path


def run(project: Path, module: str, ci: str = "") -> tuple[int, str]:
    environment = os.environ | {"CI": ci, "PYTEST_DISABLE_PLUGIN_AUTOLOAD": "1", "PYTEST_ADDOPTS": ""}
    done = subprocess.run([sys.executable, "-m", module], cwd=project, env=environment, capture_output=True, text=True)
    return done.returncode, done.stdout


def test_a_missing_tool_is_a_named_skip_and_a_failure_in_ci(project: Path) -> None:
    (project / "tests/unit/test_it.py").write_text(NEEDS)
    status, output = run(project, "pytest")
    assert status == 0
    assert "needs haproxy\n  tests/unit/test_it.py::test_proxy\n" in output
    status, output = run(project, "pytest", ci="true")
    assert status == 1
    assert "needs haproxy, and CI skips no test" in output


def test_a_unit_test_is_not_run_again(project: Path) -> None:
    (project / "tests/unit/test_it.py").write_text(FAILS_ONCE)
    assert run(project, "pytest")[0] == 1
    assert run(project, "tests.again")[0] == 1


def test_a_cluster_test_is_run_again_and_named(project: Path) -> None:
    (project / "tests/cluster/test_it.py").write_text(FAILS_ONCE)
    assert run(project, "pytest")[0] == 1
    status, output = run(project, "tests.again")
    assert status == 0
    assert output.rpartition("FLAKY")[2].endswith("\n  tests/cluster/test_it.py::test_fails_once\n")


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
    status, output = run(project, "pytest")
    assert (status == 0, "CI runs no case of test_seeds" in output) == (accepted, not accepted)


def test_no_module_imports_names_from_a_test_module() -> None:
    """Shared code belongs in a support module, so that a test file can change without breaking others."""
    imports = re.compile(r"^\s*from tests\.[\w.]*\btest_\w+ import", re.MULTILINE)
    sources = (path for folder in ("tests", "bench") for path in (ROOT / folder).rglob("*.py"))
    assert [str(path.relative_to(ROOT)) for path in sources if imports.search(path.read_text())] == []
