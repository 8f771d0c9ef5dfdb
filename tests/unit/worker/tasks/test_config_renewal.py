"""A running task gets changed configs in place."""

import asyncio
from unittest.mock import AsyncMock, Mock

import pytest

from flota.base import conditions
from tests.unit.worker.node import Life, virtual
from tests.unit.worker.payloads import payloads
from tests.unit.worker.tasks.support import ID, node_with, task_with
from tests.unit.worker.workers import settle


def with_config(name, action="SIGNAL"):
    return task_with(
        {
            "configs": [{"config_id": name, "config_name": "file"}],
            "on_config_change": f"CONFIG_CHANGE_{action}" if action else None,
        }
    )


def renewing(*results):
    node = node_with(payloads=payloads(old=b"old", new=b"new"))
    node.renew_files = AsyncMock(side_effect=results)
    return node


def written(node):
    return [renewal.args[1][0].data for renewal in node.renew_files.await_args_list]


@pytest.mark.parametrize(("action", "differs", "signals"), [("SIGNAL", True, 2), ("SIGNAL", False, 0), ("", True, 0)])
@virtual
async def test_each_change_is_written_once_and_signalled_if_the_content_differs(action, differs, signals):
    node = renewing(differs, differs)
    life = Life(node, with_config("old", action))
    for name in ("old", "new", "new", "old"):
        life.controller.assign(with_config(name, action))
        await settle()
    assert (written(node), node.notes.count("SIGHUP")) == ([b"new", b"old"], signals)


@pytest.mark.parametrize(("is_created", "renewals"), [(False, []), (True, [b"new"])])
@virtual
async def test_a_change_before_the_start_is_applied_at_creation_or_once_the_program_runs(is_created, renewals):
    node = renewing(True)
    node.delays["launch"] = 3
    life = Life(node, with_config("old"))
    if is_created:
        await life.until("STARTING")
    life.controller.assign(with_config("new"))
    await asyncio.sleep(1)
    assert written(node) == []
    await settle()
    assert written(node) == renewals


@virtual
async def test_a_failed_renewal_is_reported_and_retried_every_second_while_the_program_runs(monkeypatch):
    monkeypatch.setattr(conditions, "report", Mock())
    node = renewing(*[OSError("disk full")] * 9)
    life = Life(node, with_config("old"))
    await settle()
    for _ in range(2):
        life.controller.assign(with_config("new"))
        await asyncio.sleep(1.2)
    node.end(ID, 0)
    await settle()
    life.controller.assign(with_config("new"))
    await settle()
    assert len(written(node)) == conditions.report.call_count == 3
