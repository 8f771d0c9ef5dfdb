"""Runs the test runner in the small project of conftest.py."""

import os
import subprocess
import sys
from pathlib import Path

ROOT = Path(__file__).parents[3]
FAILS_ONCE = """
from pathlib import Path

def test_fails_once():
    tried = Path("tried").exists()
    Path("tried").touch()
    assert tried
"""
NEEDS = "import pytest\n@pytest.mark.needs('haproxy')\ndef test_proxy(): pass\n"


def run(project: Path, module: str, *arguments: str, ci: str = "", **variables: str) -> tuple[int, str]:
    plugins = {"PYTEST_DISABLE_PLUGIN_AUTOLOAD": "1", "PYTEST_PLUGINS": "xdist.plugin,pytest_timeout"}
    environment = os.environ | plugins | {"CI": ci, "PYTEST_ADDOPTS": "", "PROBLEM_CODES": ""} | variables
    command = [sys.executable, "-m", module, *arguments]
    done = subprocess.run(command, cwd=project, env=environment, capture_output=True, text=True, process_group=0)
    return done.returncode, done.stdout
