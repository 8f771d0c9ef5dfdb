"""`flota status`, `--check` and `flota problem` against the real Control service."""

import json
import time

import pytest

from flota.rpc.auth.callers import Caller
from flota.v1.auth_pb2 import Caller as Kind
from flota.v1.control_pb2 import ListProblemsRequest
from flota.v1.objects_pb2 import VolumeHome
from flota.v1.problems_pb2 import PastProblem
from flota.v1.types_pb2 import NodePressure
from flota.v1.users_pb2 import UserRole
from tests.unit.cli.conftest import with_defaults

ACK = ("problem", "ack", "--for", "2d", "--reason", "disk ordered")


def fill_disk(swarm):
    node = swarm.cluster.node("m1").__deepcopy__()
    node.description.pressures.append(NodePressure.NODE_PRESSURE_DISK)
    swarm.run(swarm.cluster.put(node))


def check(flota):
    done = flota("status", "--check")
    assert done.err == ""
    return done.status, done.lines[0]


def test_check_counts_only_active_problems(swarm, flota):
    data = "| critical={};;;0 warning={};;;0 pending={};;;0 acknowledged={};;;0"
    assert check(flota) == (0, f"FLOTA OK - no problems {data.format(0, 0, 0, 0)}")
    flota("service", "create", "-d", "--name", "web", "busybox")
    assert check(flota) == (0, f"FLOTA OK - 1 pending {data.format(0, 0, 1, 0)}")
    swarm.run(swarm.cluster.put(VolumeHome(id="h1", name="db", copy_trouble="a | b")))
    text = "the copies of volume db are behind: a ¦ b"
    assert check(flota) == (1, f"FLOTA WARNING - 1 warning, 1 pending: {text} {data.format(0, 1, 1, 0)}")
    flota(*ACK, "volume-copies-behind")
    assert check(flota) == (0, f"FLOTA OK - 1 pending, 1 acknowledged {data.format(0, 0, 1, 1)}")


def test_an_unreachable_swarm_is_critical(flota):
    status, line = check(flota)
    assert (status, line.startswith("FLOTA CRITICAL - the swarm cannot be asked: Cannot connect")) == (2, True)


def test_an_acknowledged_problem_stays_listed_until_it_is_withdrawn(swarm, flota):
    fill_disk(swarm)
    assert flota(*ACK, "node-disk-full", "m1").out == "the disk of node m1 is nearly full: it gets no new tasks\n"
    *_, line, note = flota("status").lines
    assert line.startswith("! warning node-disk-full, ")
    assert (note.startswith("  acknowledged by root until "), note.endswith(": disk ordered")) == (True, True)
    flota("problem", "unack", "node-disk-full")
    (listed,) = json.loads(flota("status", "--format", "json").out)["Attention"]
    assert (listed["Name"], listed["State"], listed["Advice"]) == ("m1", "active", "flota system df")


@pytest.mark.parametrize(
    ("words", "said"),
    [
        (("node-disc-full",), "node-disk-full"),
        (("node-disk-full", "m2"), "there is no problem node-disk-full of m2"),
        (("node-down",), "there is no problem node-down"),
        (("--for", "soon", "node-disk-full"), "invalid --for 'soon'"),
        (("--for", "0s", "node-disk-full"), "allowed are 1s to 366 days"),
        (("--for", "400d", "node-disk-full"), "allowed are 1s to 366 days"),
        (("--reason", " ", "node-disk-full"), "invalid reason"),
        (("--reason", "a\x1b[2J", "node-disk-full"), "invalid reason"),
    ],
)
def test_an_invalid_acknowledgement_is_a_one_line_error(swarm, flota, words, said):
    fill_disk(swarm)
    done = flota(*ACK[:2], *with_defaults(ACK[2:], *words))
    assert (bool(done.status), done.err.count("\n"), said in done.err) == (True, 1, True), done.err
    assert not len(swarm.cluster.store.problems)


def test_a_role_limits_which_problems_are_visible_and_can_be_acknowledged(swarm, flota, monkeypatch):
    fill_disk(swarm)
    for stack in ("shop", "blog"):
        flota("service", "create", "-d", "--name", stack, "--label", f"com.docker.stack.namespace={stack}", "busybox")
    assert "no-notifier" in flota("status").out
    swarm.run(swarm.cluster.put(PastProblem(id="public")))
    swarm.run(swarm.cluster.put(PastProblem(id="secret", admin_only=True)))
    assert flota("problem", "history", "-q").lines == ["public", "secret"]
    ben = Caller(Kind.CALLER_USER, user="ben", user_role=UserRole.USER_ROLE_OPERATOR, stacks=frozenset({"shop"}))
    for module in ("problems", "base"):
        monkeypatch.setattr(f"flota.manager.control.{module}.current_caller", lambda: ben)
    monkeypatch.setattr("flota.manager.operations.operation.current_rights", lambda tx, caller: caller)
    assert "no-notifier" not in flota("status").out
    assert flota("problem", "history", "-q").lines == ["public"]
    assert "needs the role admin" in flota(*ACK, "node-disk-full").err
    assert "may change only the stack shop" in flota(*ACK, "service-replicas").err
    assert not len(swarm.cluster.store.problems)
    assert flota(*ACK, "service-replicas", "shop").status == 0


def test_a_client_of_release_0_2_gets_its_fields_and_no_advice(swarm, flota):
    flota("service", "create", "-d", "--name", "web", "busybox")
    (problem,) = swarm.run(swarm.control.ListProblems(ListProblemsRequest(), None)).problems
    assert (problem.topic, problem.subject) == ("replicas", swarm.cluster.service("web").id)


def test_the_history_lists_the_problems_that_overlap_a_period(swarm, flota):
    now = int(time.time())
    for name, start, end in (("expired", 300, 200), ("night", 7, 5), ("lasting", 2, None)):
        entry = PastProblem(id=name, name=name, texts=[f"{name} is lost"], start={"seconds": now - 3600 * start})
        if end is not None:
            entry.end.seconds = now - 3600 * end
        swarm.run(swarm.cluster.put(entry))
    assert flota("problem", "history", "-q").lines == ["night", "lasting"]
    assert flota("problem", "history", "-q", "--since", "1h").lines == ["lasting"]
    (start,) = flota("problem", "history", "--filter", "name=night", "--format", "{{.Start}}").lines
    assert flota("problem", "history", "-q", "--until", start).lines == ["night"]
    assert "night is lost" in flota("problem", "history").out
    assert "night" not in flota("status", "--all").out
    assert "since is later than until" in flota("problem", "history", "--since", "1h", "--until", "2h").err
