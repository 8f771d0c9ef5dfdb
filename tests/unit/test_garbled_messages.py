"""The leader and the clients draw the same conclusions from a worker's reports, however these are worded.

The buttons have their test in dashboard/test_problems.py, the faults of transfers in manager/volumes, and the errors of
calls in cli/test_garbled_errors.py.
"""

import asyncio
from itertools import pairwise

import pytest

from flota.admin.doctor import swarm as doctor
from flota.manager.dispatcher.status import _is_news
from flota.manager.reports.task_status import note_download
from flota.specs.messages.status_phrases import causes_of, download_progress
from flota.specs.networks.listening_ports import LONG_TIMEOUT
from flota.specs.nodes import clones
from flota.specs.rollout.port_hints import port_hint
from flota.v1.local_pb2 import InfoResponse
from flota.v1.objects_pb2 import Task
from flota.v1.types_pb2 import TaskState, TaskStatus
from tests.garbling import garbled
from tests.unit.worker.node import Life, Node, task, virtual
from tests.unit.worker.tasks.support import Downloading, new_version, replacement


def extends_deadline(status: TaskStatus) -> bool:
    stored = Task(status=status)
    stored.status.applied_at.seconds = 7
    note_download(stored)
    return stored.download_advanced_at.seconds == 7


@virtual
async def test_only_a_download_that_advances_extends_the_deadline() -> None:
    life, reports = Life(Downloading(list(range(1, 60))), task()), []
    for seconds in (5, 10, 30, 30):
        await asyncio.sleep(seconds)
        reports.append(garbled(life.controller.status))
    assert all(_is_news(*pair) for pair in pairwise(reports))
    assert list(map(extends_deadline, reports)) == [False, True, True, False]
    assert list(map(download_progress, reports)) == ["", "11MiB of 100MiB", "41MiB of 100MiB", ""]


@pytest.mark.parametrize("on_loopback", [[80], []])
@virtual
async def test_only_a_port_on_loopback_gets_the_hint_about_the_address(on_loopback: list[int]) -> None:
    new = new_version([80], [80])
    life = Life(Node(on_loopback=on_loopback), new)
    await asyncio.sleep(15)
    new.status.CopyFrom(garbled(life.controller.status))
    assert ("correct the address" in str(port_hint(new, []))) == bool(on_loopback)


@pytest.mark.parametrize("on_loopback", [[80], []])
@virtual
async def test_a_task_that_starts_with_a_warning_keeps_its_cause(on_loopback: list[int]) -> None:
    life = Life(Node(on_loopback=on_loopback), replacement([80], [80]))
    await asyncio.sleep(LONG_TIMEOUT + 5)
    status = garbled(life.controller.status)
    assert (status.state, bool(status.error)) == (TaskState.TASK_STATE_RUNNING, True)
    assert (status.CAUSE_WRONG_ADDRESS in causes_of(status)) == bool(on_loopback)


@pytest.mark.parametrize("sent", [garbled, lambda info: info], ids=["garbled", "whole"])
def test_the_doctor_gives_a_clone_its_remedy_once(sent) -> None:
    info = InfoResponse(state=InfoResponse.STATE_ERROR, is_clone=True, error=clones.problem("m1 is running"))
    *_, finding = doctor.node(sent(info), info.version)
    assert (finding.advice, clones.REMEDY in finding.what) == (clones.REMEDY, False)
