import shutil
from pathlib import Path

import pytest

from tests.unit.runner.projects import ROOT

# At idle priority, the simulations would starve beside the other tests of this run.
_WITHOUT_IDLE_PRIORITY = "from tests.runner import __main__ as m\nm._IDLE = ()\nexit(m.main())"


@pytest.fixture
def project(tmp_path: Path) -> Path:
    """A project with the runner and without tests. Its module `eager` runs the runner."""
    for folder in ("unit/stacks", "simulation", "cluster"):
        (tmp_path / "tests" / folder).mkdir(parents=True)
    for name in ("__init__", "conftest", "examples", "gate", "needs", "parts", "suites"):
        shutil.copy(ROOT / f"tests/{name}.py", tmp_path / "tests")
    shutil.copytree(ROOT / "tests/runner", tmp_path / "tests/runner")
    (tmp_path / "tools").symlink_to(ROOT / "tools")
    (tmp_path / "eager.py").write_text(_WITHOUT_IDLE_PRIORITY)
    (tmp_path / "pytest.ini").write_text("[pytest]\npythonpath = .\nmarkers =\n needs\n soak\n slow\n")
    return tmp_path
