"""Stored errors and image names in the user's words."""

import pytest

from flota.specs.images.image_ownership import files_repository, namespace_of
from flota.specs.messages.wording import readable
from flota.worker.runtime.container import Exit


@pytest.mark.parametrize(
    ("stored", "shown"),
    [
        (f"failed: {Exit(1).describe()}", "failed: exit code 1"),
        (f"failed: exit code 3, {Exit(3).describe()}", "failed: exit code 3"),
        (Exit(137).describe(), "exit code 137 (SIGKILL)"),
        (Exit(137, oom_killed=True).describe(), "exit code 137: out of memory: its own limit"),
        ("due to failure or early termination of task x1c5e6u2", "due to failure or early termination of a task"),
        (f"{namespace_of('shop')}web:latest", "web (built)"),
        (f"image {namespace_of('shop')}web:latest@sha256:{'a' * 64}: lost", "image web (build aaaaaaaaaaaa): lost"),
        (f"{files_repository('shop')}:{'b' * 32}", "project files bbbbbbbbbbbb"),
        ("--allow-registry built.invalid", "--allow-registry built.invalid"),
    ],
)
def test_stored_texts_are_reworded(stored: str, shown: str) -> None:
    assert readable(stored) == shown
