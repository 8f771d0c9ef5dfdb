"""The daemon removes a crashed leader's working trees if no manager process starts."""

from pathlib import Path

import pytest

from flota.node.node import Node
from flota.node.options import DaemonOptions
from flota.node.paths import NodePaths
from flota.v1.process_pb2 import NodeRecord


@pytest.mark.parametrize("step", [Node.start, Node._follow_role, Node.forget_files], ids=["locked", "demoted", "left"])
async def test_working_trees_are_removed_without_a_manager(tmp_path: Path, monkeypatch, step) -> None:
    monkeypatch.setattr("flota.node.record.load", lambda path: NodeRecord())
    monkeypatch.setattr("flota.node.node.KeyRing.is_locked", lambda path: True)
    (tree := tmp_path / "state/checkouts/tree").mkdir(parents=True)
    (tmp_path / "run").mkdir()
    await step(Node(DaemonOptions(), NodePaths(tmp_path / "state", tmp_path / "run")))
    assert not tree.exists()
