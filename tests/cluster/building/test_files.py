"""The files that instructions put into an image. Each row lists every difference from the base image."""

import pytest

from tests.cluster.building.copy_cases import CONTEXT, ROWS
from tests.cluster.building.node import Node


@pytest.mark.parametrize("name", ROWS)
def test_files(node: Node, name: str) -> None:
    instructions, files = ROWS[name]
    assert node.build(f"FROM busybox AS first\n{instructions}\n", CONTEXT, secrets={"key": b"hush"}).files == files
