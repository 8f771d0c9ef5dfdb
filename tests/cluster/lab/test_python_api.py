"""The examples of docs/reference/python.md run in order against a swarm, and print what the page says."""

import os
import re
import subprocess
import sys
from pathlib import Path

import pytest

from flota.lab import Lab

PAGE = Path(__file__).parents[3] / "docs/reference/python.md"


@pytest.mark.xdist_group("lab")
def test_the_examples_print_what_the_page_says(lab: Lab) -> None:
    text = PAGE.read_text()
    examples = re.findall(r"```python\n(.*?)```\n```text\n(.*?)```", text, re.S)
    assert len(examples) == text.count("```python") > 0
    environment = os.environ | {"FLOTA_HOST": lab.nodes["m2"].host}
    for program, expected in examples:
        done = subprocess.run([sys.executable, "-c", program], env=environment, capture_output=True, text=True)
        assert (done.stdout, done.stderr, done.returncode) == (expected, "", 0)
