"""The node condition of a take-over that has left its project down."""

import asyncio
import json
from contextlib import nullcontext

import pytest

from flota.admin.take_over.journal import FormerState, Journal, Journals, Phase
from flota.base import conditions
from flota.worker.cluster.take_overs import check_take_overs

RAN = [FormerState("1", "s-db-1", "always", True, ""), FormerState("2", "s-job-1", "no", False, "")]


def reported():
    return [(found.subject, found.cause) for found in conditions.listed() if found.code == "take-over-unfinished"]


@pytest.fixture(autouse=True)
def _no_conditions_remain():
    yield
    conditions.retain(conditions.Code.TAKE_OVER_UNFINISHED)


@pytest.mark.parametrize(
    ("journal", "cause"),
    [
        (Journal(Phase.COPYING, containers=RAN), ""),
        (Journal(Phase.STOPPING, containers=RAN), "take-over's last copy"),
        # The project was down before.
        (Journal(Phase.STOPPING, containers=RAN[1:]), ""),
        (Journal(Phase.DEPLOYING, containers=RAN), "take-over"),
        # The command has reported its failure, and the user has removed the stack since.
        (Journal(Phase.DEPLOYING, containers=RAN, has_served=True), ""),
        (Journal(Phase.DONE, containers=RAN), ""),
        (Journal(Phase.DONE, containers=RAN, is_returning=True), "hand-back"),
    ],
)
@pytest.mark.parametrize("command_runs", [False, True])
async def test_an_unfinished_journal_is_reported_once_its_command_has_ended(tmp_path, journal, cause, command_runs):
    journals = Journals(str(tmp_path))
    with journals.locked("s"):
        journals.write("s", journal)
    with journals.locked("s") if command_runs else nullcontext():
        await check_take_overs(tmp_path, root=tmp_path)
    assert reported() == ([("s", cause)] if cause and not command_runs else [])


async def test_a_project_that_the_user_has_started_in_docker_is_not_down(tmp_path):
    running = []

    async def answer(reader, writer):
        await reader.readuntil(b"\r\n\r\n")
        writer.write(b"HTTP/1.0 200 OK\r\n\r\n" + json.dumps(running).encode())
        writer.close()

    journals = Journals(str(tmp_path))
    with journals.locked("s"):
        journals.write("s", Journal(Phase.STOPPING, containers=RAN))
    (tmp_path / "run").mkdir()
    async with await asyncio.start_unix_server(answer, tmp_path / "run/docker.sock"):
        await check_take_overs(tmp_path, root=tmp_path)
        assert reported()
        running.append({"Names": ["/s-db-1"]})
        await check_take_overs(tmp_path, root=tmp_path)
        assert not reported()
