"""The problem `service-not-listening`. The managers, the workers and the problem's delays are real."""

import asyncio
import copy
from unittest.mock import AsyncMock

import pytest

from flota.manager.problems.loop import Problems
from flota.specs.messages.problems import is_alarm
from tests.simulation.lifecycle.commands import Operator, play
from tests.simulation.lifecycle.swarm import ProgramKernel

pytestmark = pytest.mark.slow

APP, SINGLE = "create quick --unusual --replicas=3", "create quick --unusual"
HUNG = "update never-listens"


@pytest.fixture
def problems_after(monkeypatch):
    """Return a function that plays a history, and returns the problems at its end and all that were ever listed."""
    listed, ever, codes = [], [], []

    async def watch(swarm):
        while True:
            term, problems = swarm.term, Problems(swarm.store, swarm.clock)
            running = swarm.spawn(problems.run())
            while swarm.term is term:
                await asyncio.sleep(1)
                listed[:] = [found for found in problems.latest.problems if found.code in codes]
                ever.extend(listed)
            running.cancel()

    async def start_watching(operator):
        operator._swarm.spawn(watch(operator._swarm))

    async def forget(operator):
        def keep_no_history(tx):
            cluster = copy.deepcopy(tx.cluster)
            cluster.spec.orchestration.task_history_retention_limit = 1
            tx.update(cluster)

        await operator._swarm.store.update(keep_no_history)
        await asyncio.sleep(5)

    monkeypatch.setattr(Operator, "watch", start_watching, raising=False)
    monkeypatch.setattr(Operator, "forget", forget, raising=False)

    def run(history, code="service-not-listening"):
        codes.append(code)
        play([history[0], "watch", *history[1:], "sleep 45"])
        return listed, ever

    return run


@pytest.mark.parametrize(
    ("history", "way_back"),
    [
        pytest.param([APP, HUNG], "rollback web", id="behind a proxy"),
        pytest.param([f"{APP} --start-first", HUNG], "rollback web", id="start-first"),
        pytest.param(["create needs-lock --unusual --replicas=2", HUNG], "rollback web", id="one replica listened"),
        pytest.param([SINGLE, HUNG, "failover"], "rollback web", id="a new leader"),
        pytest.param([SINGLE, "forget", HUNG, "crash 1", "sleep 20", "crash 1"], "rollback web", id="no history"),
        pytest.param([SINGLE, HUNG, "stop", "start"], "rollback --to 1 web", id="stopped and started"),
        pytest.param([SINGLE, HUNG, "scale 2"], "rollback --to 1 web", id="scaled"),
        pytest.param([SINGLE, "forget", HUNG, HUNG], "rollback --to 1 web", id="the fix hangs too"),
    ],
)
def test_a_version_that_listens_on_no_port_stays_a_problem(problems_after, history, way_back):
    [problem], _ = problems_after(history)
    assert is_alarm(problem)
    assert problem.text == (
        "service web listens on no port, although its previous version listened on 80; "
        "--wait-for-ports 80 would have stopped this update; "
        "if the program only starts slowly, set that list, or a health check with --health-start-period"
    )
    assert problem.fix.split("; ") == [
        f"to go back: flota service {way_back}",
        "if it need not listen: flota service update --wait-for-ports none web",
    ]


def test_a_rollback_to_a_version_that_now_hangs_is_a_problem(problems_after):
    [problem], _ = problems_after([SINGLE, "hang", "update quick", "rollback"])
    assert "although its earlier tasks listened on 80" in problem.text
    assert problem.fix.startswith("flota logs web;")


@pytest.mark.parametrize(
    "ending",
    [
        ["rollback"],
        ["scale 2", "rollback --to=1"],
        ["update quick"],
        ["configure --wait-for-ports=none"],
        ["configure --wait-for-ports=80"],
        ["stop"],
        ["scale 0"],
    ],
    ids=" ".join,
)
def test_the_problem_ends(problems_after, ending):
    listed, ever = problems_after([SINGLE, HUNG, "sleep 45", *ending])
    assert any(map(is_alarm, ever))
    assert not listed


def test_the_problem_ends_soon_after_a_slow_version_listens(problems_after):
    listed, ever = problems_after(["create quick --unusual", "update very-late", "sleep 550"])
    assert ever
    assert not listed


@pytest.mark.parametrize(
    "history",
    [
        pytest.param(["create worker --unusual", "update worker", "crash 1"], id="a worker"),
        pytest.param(["create debugged-worker --unusual", "sleep 40", "update worker"], id="a debugger has left"),
        pytest.param(["create worker --unusual", "update quick", "rollback", "update worker"], id="back to a worker"),
        pytest.param(["create worker --unusual", "update crashes", "update worker"], id="a failed version listened"),
        pytest.param([APP, "update very-slow", "failover", "crash 1", "scale 4"], id="a slow server"),
        pytest.param([SINGLE, "stop", "sleep 60", "start", "scale 0", "sleep 60", "scale 1"], id="stopped"),
        pytest.param(["create needs-lock --unusual --replicas=2", "update needs-lock"], id="a passive replica"),
        pytest.param(["create quick --unusual", "update debug-port", "rollback", "sleep 70"], id="an added port"),
        pytest.param(["create late-port --unusual", "sleep 40", "update late-port", "sleep 70"], id="a late port"),
        pytest.param([f"{SINGLE} --publish", "update quick --port=81", "sleep 70"], id="a published port moves"),
        pytest.param([f"{SINGLE} --wait-for-ports=none", HUNG], id="the user waits for no port"),
        pytest.param([f"{APP} --wait-for-ports=80", HUNG], id="a list stops the update"),
        pytest.param(["create migrates --unusual --wait-for-ports=80", "update migrates"], id="a listed slow starter"),
        pytest.param([SINGLE, "job", "power-cut", "recover"], id="a job and a power cut"),
    ],
)
def test_other_services_are_never_listed(problems_after, history):
    _, ever = problems_after(history)
    assert not ever


def test_a_version_that_listens_elsewhere_gets_advice(problems_after):
    [problem], ever = problems_after([APP, "update wrong-port"])
    assert not any(map(is_alarm, ever))
    assert problem.text == "service web listens on 3000, and no longer on 80"
    assert problem.fix.endswith("flota service update --wait-for-ports 3000 web")


@pytest.mark.parametrize(
    ("history", "is_reported"),
    [
        pytest.param(["create debug-port --unusual", "sleep 5", "update quick"], False, id="one of two ports"),
        pytest.param([SINGLE, "update worker"], False, id="the only port"),
        pytest.param([f"{APP} --parallelism=3", "update wrong-port"], False, id="all replicas at once"),
        pytest.param([f"{SINGLE} --publish", "update migrates"], True, id="a published port is closed"),
        pytest.param([f"{SINGLE} --wait-for-ports=80", "update migrates"], True, id="a listed port is closed"),
    ],
)
def test_the_wait_for_a_dropped_port_is_no_outage(problems_after, history, is_reported):
    _, ever = problems_after(history, "service-replicas")
    assert any(map(is_alarm, ever)) == is_reported
    # A pending problem is listed only while the old task stops and the new one starts.
    assert is_reported or len(ever) < 10


DROPPED = ["create debug-port --unusual", "sleep 5", "update quick", "sleep 70"]


@pytest.mark.parametrize(
    "later",
    [[], ["forget", "crash 1", "sleep 20", "crash 1", "sleep 70"], ["update quick", "sleep 70"]],
    ids=["at first", "without history", "after another update"],
)
def test_a_dropped_port_stays_advice(problems_after, later):
    [problem], ever = problems_after([*DROPPED, *later])
    assert not any(map(is_alarm, ever))
    assert problem.text == "service web listens on 80, and no longer on 5005"


@pytest.mark.parametrize("ending", ["update debug-port", "rollback", "configure --wait-for-ports=80"])
def test_the_advice_about_a_dropped_port_ends(problems_after, ending):
    listed, ever = problems_after([*DROPPED, "sleep 30", ending, "sleep 70"])
    assert ever
    assert not listed


def test_a_moved_port_gets_advice_although_the_health_check_passes(problems_after):
    [problem], ever = problems_after([f"{SINGLE} --health", "sleep 5", "update quick --port=81", "sleep 70"])
    assert not any(map(is_alarm, ever))
    assert problem.text == "service web listens on 81, and no longer on 80"


def test_no_list_is_named_for_a_port_on_loopback_because_it_would_count(problems_after, monkeypatch):
    monkeypatch.setattr(ProgramKernel, "loopback_ports", AsyncMock(return_value={80, 6060}))
    [problem], _ = problems_after([SINGLE, HUNG])
    assert problem.text.endswith("listened on 80; it has bound 80 to loopback or only to IPv6, instead of 0.0.0.0")


def test_a_task_whose_node_cannot_read_its_sockets_is_not_listed(problems_after, monkeypatch):
    async def read_only_the_first_version(kernel, task, pids):
        if task.spec.container.image != "quick:1":
            raise OSError("the kernel lacks tcp_diag")
        return {80}

    monkeypatch.setattr(ProgramKernel, "listening_ports", read_only_the_first_version)
    _, ever = problems_after([SINGLE, "update quick"])
    assert not ever
