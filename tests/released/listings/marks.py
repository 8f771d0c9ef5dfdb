"""The marks of the tests that use the swarm of conftest.py."""

import pytest

from tests.examples import soak

ON_THE_SHARED_SWARM = [
    pytest.mark.xdist_group("released-listings"),
    pytest.mark.timeout(600),
    pytest.mark.needs("root", "haproxy", "docker", "restic"),
]
# `make soak` also asks the questions that take the same paths through the code as those of the full run.
THOROUGH_IN_SOAK = pytest.mark.parametrize("is_thorough", [False, *soak([True])], ids=["main", "thorough"])
