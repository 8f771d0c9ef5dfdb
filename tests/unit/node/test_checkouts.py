"""The daemon removes a crashed leader's working trees if no manager process starts."""

from pathlib import Path
from unittest.mock import AsyncMock, Mock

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


@pytest.mark.parametrize("error", [None, ValueError], ids=["clone", "unreadable identity"])
async def test_working_trees_are_removed_if_the_node_cannot_resume(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, error: type[Exception] | None
) -> None:
    monkeypatch.setattr("flota.node.record.load", lambda path: NodeRecord(clone_reason="copied"))
    monkeypatch.setattr("flota.node.node.Identity", Mock(side_effect=error))
    monkeypatch.setattr(Node, "run_outside_cluster", AsyncMock())
    (tree := tmp_path / "state/checkouts/tree").mkdir(parents=True)
    await Node(DaemonOptions(), NodePaths(tmp_path / "state", tmp_path / "run")).resume(Mock())
    assert not tree.exists()
