"""Health tests that Docker accepts are accepted, with a warning if a part has no effect."""

import pytest

from flota.specs.containers.container_settings import health_test_warning
from tests.unit.stacks.helpers import spec


@pytest.mark.parametrize(
    ("test", "warns"),
    [("CMD-SHELL, ready, -d, db", True), ("CMD-SHELL, ready $$0, db", False), ("CMD, a, b", False), ("NONE, a", False)],
)
def test_only_words_that_the_shell_ignores_cause_a_warning(test: str, warns: bool) -> None:
    container = spec(f"healthcheck: {{test: [{test}]}}").task.container
    assert bool(health_test_warning(container.healthcheck.test)) == warns
