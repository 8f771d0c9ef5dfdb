"""One builder for each module, in a private mount namespace. A test fails if a build leaves files behind."""

from collections.abc import Iterator

import pytest

from tests.cluster.building.node import Node
from tests.cluster.runtime.world import private_mounts


@pytest.fixture(scope="module")
def shared_node(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Node]:
    with private_mounts():
        made = Node(tmp_path_factory.mktemp("node"))
        try:
            yield made
        finally:
            made.close()


@pytest.fixture
def node(shared_node: Node) -> Iterator[Node]:
    yield shared_node
    assert shared_node.left() == []
