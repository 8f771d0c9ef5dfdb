"""Which affinities bind a task, and which tasks break one."""

import pytest

from flota.manager.eligibility.affinity import broken_affinities
from flota.v1.objects_pb2 import Task
from tests.unit.manager.scheduler.objects import (
    FAILED,
    UNWANTED,
    node,
    service,
    store_of,
    task,
    view_of,
)

NEAR, APART = "service.db==same-node", "service.db==other-node"


def test_an_anti_affinity_binds_both_services_until_it_is_removed():
    view = view_of(service("db"), service("web", APART), service("api", APART), service("side", NEAR))
    db = task("db", of="db")
    assert view.demand_of(db).apart == ("api", "web")
    view.affinities.note(service("web"))
    assert view.demand_of(db).apart == ("api",)
    view.affinities.forget("api")
    assert view.demand_of(db).apart == ()


@pytest.mark.parametrize(
    ("constraint", "near", "apart"), [(NEAR, ("db",), ()), (APART, (), ("db",)), ("service.gone==other-node", (), ())]
)
def test_a_task_is_bound_by_its_own_constraints(constraint, near, apart):
    demand = view_of(service("db")).demand_of(task("new", constraints=[constraint]))
    assert (demand.near, demand.apart) == (near, apart)


def test_only_tasks_of_other_services_that_must_be_beside_it_follow_a_service():
    services = service("side", NEAR), service("db", NEAR), service("web", APART, "service.gone==same-node")
    tasks = task("side", "a", of="side"), task("db", "b", of="db"), task("web", "b")
    affinities = view_of(node("a"), node("b"), *services, *tasks).affinities
    assert [affinities.has_followers("db", name) for name in "ab"] == [True, False]
    assert not affinities.is_circular("web")


@pytest.mark.parametrize(
    ("others", "broken"),
    [
        ([], "ab"),
        ([service("db")], "ab"),
        ([service("db", asleep_since={})], ""),
        ([service("db", spec__replicated_job={})], ""),
        ([service("db", spec__replicated_job={}), task("db", "a", of="db")], "b"),
        ([service("db"), task("db", "a", of="db"), task("next", "b", of="db", replaces="db")], "a"),
        *(
            ([service("db"), task("db", "a", of="db", **fields)], "ab")
            for fields in (UNWANTED, FAILED, {"kind": Task.KIND_RUN})
        ),
    ],
)
def test_a_task_without_a_replica_of_the_other_service_beside_it_breaks_its_affinity(others, broken):
    tasks = [task(name, name, constraints=[NEAR]) for name in "ab"]
    store = store_of(*others, *tasks, task("outdated", "c"))
    assert "".join(sorted(task.id for task, _ in broken_affinities(service("web", NEAR), store))) == broken


@pytest.mark.parametrize(
    ("constraint", "places", "broken"), [(NEAR, "abb", "a"), (APART, "abb", "bb"), (APART, "ab", ""), (NEAR, "", "")]
)
def test_an_affinity_of_a_service_to_itself(constraint, places, broken):
    db = service("db", constraint)
    tasks = [task(str(number), name, of="db", constraints=[constraint]) for number, name in enumerate(places)]
    assert "".join(task.node_id for task, _ in broken_affinities(db, store_of(db, *tasks))) == broken


def test_followers_count_whichever_service_is_created_first_until_one_is_removed():
    affinities = view_of(node("a"), service("web", NEAR), task("web", "a")).affinities
    for removed in ("db", "web"):
        affinities.note(service("db"))
        assert affinities.has_followers("db", "a")
        affinities.forget(removed)
        assert not affinities.has_followers("db", "a")
