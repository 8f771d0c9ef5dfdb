"""The manual names the commits that install the releases."""

import re
import subprocess
import tomllib

import pytest

from tests.needs import lacking
from tests.released.disks import ROOT
from tests.released.versions import COMMITS


@pytest.mark.needs("git")
def test_each_commit_in_the_manual_has_its_release():
    page = (ROOT / "docs/reference/installation.md").read_text()
    listed = dict(re.findall(r"^\| ([\d.]+) \| `(\w{7})` \|$", page, re.MULTILINE))
    assert listed == {version: commit for version, commit in COMMITS.items() if version[:4] not in ("0.1.", "0.2.")}
    for version, commit in listed.items():
        shown = subprocess.run(["git", "show", f"{commit}:pyproject.toml"], cwd=ROOT, capture_output=True, text=True)
        if shown.returncode:
            lacking(f"commit {commit} in this clone")
        assert tomllib.loads(shown.stdout)["project"]["version"] == version
