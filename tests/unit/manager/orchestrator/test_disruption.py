"""A ready task stops only when its service can spare it, whichever change asks."""

import pytest

from flota.manager.orchestrator.moves.enforcer import evicted
from flota.manager.orchestrator.supervision.disruption import JOB_TIMEOUT, waits_for
from flota.specs.rollout.drains import drain_of
from flota.specs.rollout.shortfalls import shortfall_of
from flota.specs.rollout.status import evaluate
from flota.v1.objects_pb2 import Task
from flota.v1.rollouts_pb2 import Rollout
from flota.v1.specs_pb2 import ServiceSpec
from flota.v1.types_pb2 import HealthConfig, Mount, NodeAvailability, NodeState, RestartPolicy, RolloutCause, TaskState
from tests.unit.manager.orchestrator.situations import Situation, check
from tests.unit.manager.orchestrator.tables import COMPLETE, FAILED, READY, RUNNING, SHUTDOWN, Tables
from tests.unit.manager.orchestrator.traits import NOW

DRAIN = NodeAvailability.NODE_AVAILABILITY_DRAIN
STARTING = {"state": TaskState.TASK_STATE_STARTING}
UNSCHEDULABLE = {"state": TaskState.TASK_STATE_PENDING, "error": "no suitable node"}
# The fields of a task that is not ready.
COMING_BACK = {
    "starting": {"status": STARTING},
    "crashed": {"status": {"state": FAILED}},
    "restarting": {"status": {"state": READY}, "desired_state": READY, "not_before": {"seconds": 1060}},
    "being killed as unhealthy": {"status": {"container": {"unhealthy": True}}},
    "about to be replaced": {"node_id": "down"},
    "waiting for its predecessor's resources": {"status": UNSCHEDULABLE, "room_after": "old"},
}
STAYING_AWAY = {
    "unschedulable": {"status": UNSCHEDULABLE},
    "in a crash loop": {"status": STARTING, "restarts": {"short_runs": 3}},
    "restarting much later": {"status": {"state": READY}, "desired_state": READY, "not_before": {"seconds": 1061}},
    "starting beyond the deadline": {"status": STARTING | {"applied_at": {"seconds": 400}}},
    "unready": {
        "status": {"unready": True},
        "spec": {"container": {"healthcheck": {"action": HealthConfig.ACTION_UNREADY}}},
    },
    "given up": {
        "status": {"state": FAILED},
        "desired_state": SHUTDOWN,
        "spec": {"restart": {"condition": RestartPolicy.CONDITION_NONE}},
    },
}


def web(*, quorum=False, parallelism=1, **fields) -> ServiceSpec:
    spec = ServiceSpec(update={"parallelism": parallelism}, **fields)
    if quorum:
        spec.task.container.mounts.add(type=Mount.TYPE_VOLUME, source="data-{{.Task.Slot}}", target="/data")
    return spec


def swarm(spec: ServiceSpec, replicas: int | None = 2) -> Tables:
    tables = Tables()
    tables.node("n1")
    tables.node("n2")
    tables.node("down", NodeState.NODE_STATE_DOWN)
    tables.service(replicas=replicas, spec=spec)
    return tables


def add(tables: Tables, slot: int | str, fields: dict) -> Task:
    task = tables.task(slot, fields.get("status", {}).get("state", RUNNING), node="n2")
    task.MergeFrom(Task(**fields))
    return task


def is_being_replaced(tables: Tables, task: Task) -> bool:
    return tables.get(task).desired_state > COMPLETE or any(new.replaces == task.id for new in tables.wanted())


@pytest.mark.parametrize("quorum", [False, True])
@pytest.mark.parametrize("other", [*COMING_BACK, *STAYING_AWAY])
def test_a_replica_counts_if_it_comes_back_soon_or_has_its_own_volume(other, quorum):
    for parallelism in (0, 1, 2):
        tables = swarm(web(quorum=quorum, parallelism=parallelism))
        ready, missing = tables.task(1), add(tables, 2, (COMING_BACK | STAYING_AWAY)[other])
        counts = parallelism == 1 and (quorum or other in COMING_BACK)
        assert ("task web.2" in waits_for([ready], tables, tables.now)) == counts
        assert not waits_for([missing], tables, tables.now)


@pytest.mark.parametrize(("lost_after", "waits"), [(60, True), (61, False)])
def test_an_unreachable_replica_counts_if_its_replacement_is_due_soon(lost_after, waits):
    tables = swarm(web(lost_after={"duration": {"seconds": lost_after}}))
    tables.nodes.get("down").status.silent_since.seconds = int(tables.now)
    tables.task(2, node="down")
    assert bool(waits_for([tables.task(1)], tables, tables.now)) == waits


@pytest.mark.parametrize(("quorum", "stopped", "waits"), [(True, 1, 0), (True, 2, 1), (True, 3, 0), (False, 2, 0)])
def test_two_members_of_a_quorum_do_not_stop_together(quorum, stopped, waits):
    tables = swarm(web(quorum=quorum), replicas=3)
    tasks = [tables.task(slot) for slot in (1, 2, 3)]
    assert waits_for(tasks[:stopped], tables, tables.now).count("--update-parallelism 2 web") == waits


@pytest.mark.parametrize("kind", ["movable", "not restarted", "global"])
def test_a_drain_waits_for_a_starting_replica_and_says_so(kind):
    spec, is_global = web(), kind == "global"
    if is_global:
        getattr(spec, "global").SetInParent()
    if kind == "not restarted":
        spec.task.restart.condition = RestartPolicy.CONDITION_NONE
    tables = swarm(spec, None if is_global else 2)
    ready, starting = tables.task("n1" if is_global else 1), add(tables, "n2" if is_global else 2, {"status": STARTING})
    node = tables.node("n1", availability=DRAIN)
    tables.decide()
    assert not is_being_replaced(tables, ready)
    [(_, why)] = drain_of(node, list(tables.tasks)).left
    assert why.endswith("not ready (to stop ready tasks anyway: flota service update --update-parallelism 2 web)")
    tables.turn(starting, RUNNING)
    tables.decide()
    assert is_being_replaced(tables, ready)
    tables.decide()
    assert not tables.get(ready).blocked_by


def test_a_machine_that_shuts_down_does_not_wait():
    tables = swarm(web())
    ready = tables.task(1)
    add(tables, 2, {"status": STARTING})
    tables.nodes.get("n1").description.shutting_down = True
    tables.decide()
    assert is_being_replaced(tables, ready)


def test_an_update_keeps_the_old_task_if_another_replica_crashes_while_the_new_one_is_prepared():
    tables = swarm(web())
    first, second = tables.task(1), tables.task(2)
    tables.service(replicas=2, spec=web(task={"force_update": 1}))
    tables.decide()
    tables.prefetch()
    [standby] = (task for task in tables.wanted() if task.replaces == first.id)
    tables.turn(standby, READY)
    tables.turn(second, FAILED)
    tables.decide()
    assert not is_being_replaced(tables, first)
    rollout = evaluate(tables.services.get("web"), tables.tasks, tables.nodes, None, tables.now).rollout
    assert (rollout.phase, rollout.cause) == (Rollout.PHASE_BLOCKED, RolloutCause.ROLLOUT_CAUSE_AVAILABILITY)
    assert rollout.message.startswith("waits for task web.2, which is not ready")


@pytest.mark.parametrize("mode", ["replicated_job", "global_job"])
def test_a_drain_waits_for_a_running_job_up_to_a_limit(mode):
    is_global = mode == "global_job"
    tables = swarm(ServiceSpec(**{mode: {} if is_global else {"total_completions": 1}}), None)
    job = tables.task("n1" if is_global else 1, desired=COMPLETE)
    tables.node("n1", availability=DRAIN)
    limit = tables.now + JOB_TIMEOUT
    for now in (tables.now, limit - 1):
        tables.now = now
        assert tables.decide().wake_at == limit
        assert "at most 10 minutes" in tables.get(job).blocked_by
        # A new leader has not heard from the node yet.
        tables.node("n1", NodeState.NODE_STATE_UNKNOWN, DRAIN)
    tables.now = limit
    tables.decide()
    assert tables.get(job).desired_state == SHUTDOWN


def test_an_eviction_waits_until_a_global_service_can_spare_the_task():
    spec = web(**{"global": {}}, task={"placement": {"constraints": ["node.labels.disk!=hdd"]}})
    tables = swarm(spec, None)
    leaving, other = tables.task("n1"), add(tables, "n2", COMING_BACK["starting"])
    [eviction] = evicted(tables.node("n1", disk="hdd"), tables, tables.now)
    tables.tasks.put(*eviction.update)
    tables.decide()
    assert not is_being_replaced(tables, leaving)
    tables.turn(other, RUNNING)
    tables.decide()
    assert is_being_replaced(tables, leaving)


@pytest.mark.parametrize("moves", [False, True])
def test_a_drain_names_the_update_that_finds_no_node(moves):
    tables = swarm(web(), 1)
    add(tables, 1, {"status": UNSCHEDULABLE, "replaces": tables.task(1).id, "moves": moves})
    [(_, why)] = drain_of(tables.node("n1", availability=DRAIN), list(tables.tasks)).left
    assert "no suitable node" in why
    assert ("flota service rollback" in why) != moves


def test_a_global_service_does_not_wait_for_a_node_that_is_down():
    tables = swarm(web(**{"global": {}}), None)
    tables.task("down")
    assert not waits_for([tables.task("n1")], tables, tables.now)


@pytest.mark.parametrize("state", [READY, RUNNING])
def test_a_drain_blames_a_failed_move_only_until_its_retry_is_ready(state):
    tables = swarm(web())
    tables.task(1)
    tables.task(2, state, node="n2", failed_move=True)
    [(_, why)] = drain_of(tables.node("n1", availability=DRAIN), list(tables.tasks)).left
    assert ("which has moved" in why) == (state == READY)


@pytest.mark.parametrize(
    ("quorum", "monitor", "age", "waits"),
    [(True, 5, 4, True), (True, 5, 5, False), (True, 600, 5, False), (True, 0, 0, False), (False, 5, 0, False)],
)
def test_a_member_that_has_started_gets_time_to_catch_up(quorum, monitor, age, waits):
    spec = web(quorum=quorum)
    spec.update.monitor.seconds = monitor
    tables = swarm(spec)
    tables.task(2, age=age)
    assert bool(waits_for([tables.task(1)], tables, tables.now)) == waits


@pytest.mark.parametrize("other", [*COMING_BACK, *STAYING_AWAY])
def test_a_moved_or_added_replica_is_progressing_blocked_or_has_failed(other):
    tables = swarm(web())
    tables.task(1)
    tables.task(2, FAILED, SHUTDOWN, age=900)
    add(tables, 2, (COMING_BACK | STAYING_AWAY)[other])
    objects = tables.services.get("web"), list(tables.tasks), tables.nodes
    assert shortfall_of(*objects, lambda slot: slot.task.slot == 1) is None
    shortfall = shortfall_of(*objects, lambda slot: slot.task.slot == 2)
    assert shortfall.message.startswith("service web has 1 of 2 tasks: task web.2 ")
    assert (shortfall.phase == Rollout.PHASE_PROGRESSING) == ("starting" in other or other == "crashed")
    assert (shortfall.phase == Rollout.PHASE_FAILED) == (other in ("in a crash loop", "not listening", "given up"))


def test_a_replica_of_an_earlier_version_or_one_that_has_done_its_work_is_no_shortfall():
    tables = swarm(web())
    tables.task(1)
    service = tables.service(replicas=2, spec=web(task={"restart": {"condition": "CONDITION_NONE"}}))
    assert shortfall_of(service, tables.tasks, tables.nodes, bool).phase == Rollout.PHASE_PROGRESSING
    for service.gate.stage, phase in (("STAGE_RELEASE", Rollout.PHASE_FAILED), (0, Rollout.PHASE_PROGRESSING)):
        assert shortfall_of(service, [], tables.nodes, bool) == ("service web has no ready task", phase)
    tables.task(2, COMPLETE)
    assert shortfall_of(service, tables.tasks, tables.nodes, bool) is None


def test_a_replica_that_has_closed_its_ports_is_not_available():
    tables = swarm(web())
    ready, closed = tables.task(1), add(tables, 2, {"status": {"container": {"served_ports_closed": True}}})
    assert "task web.2" in waits_for([ready], tables, tables.now)
    assert not waits_for([closed], tables, tables.now)


def test_a_slot_that_is_being_added_counts_as_disrupted():
    table = """
        # A move stops its old task, unless the start of a missing replica uses up the parallelism.
        web=parallelism-1 n1=drained n2 task2=prepared-move,on-n2            | task SHUTDOWN
        web=parallelism-1,2-replicas n1=drained n2 task2=prepared-move,on-n2 | create new
    """
    check(table, Situation.task_writes)


def test_the_enforcer_adds_up_memory_reservations():
    table = """
        # The newer task is evicted if the node's memory is less than the sum of the reservations.
        web=2-replicas,reserves-1024-bytes task2=slot2 n1=has-2048-bytes | nothing
        web=2-replicas,reserves-1024-bytes task2=slot2 n1=has-2047-bytes | evicts task2
    """
    check(table, lambda case: " ".join(f"evicts {group.update[0].id}" for group in evicted(case.n1, case.tables, NOW)))


def test_the_remedy_for_a_stop_that_a_failed_update_blocks_does_not_resume_the_update():
    case = Situation(
        "web=2-replicas,update-failed,volume-per-slot,has-previous-spec task=old task2=slot2,waits-for-ports"
    )
    assert "(to go on: flota service rollback web)" in waits_for([case.task], case.tables, case.world.now)


def test_each_service_spares_only_its_own_tasks():
    table = """
        # Two members of a quorum on n1 may stop together only if the parallelism allows two.
        web=volume-per-slot task2=slot2 task3=slot3,on-n2 n2          | * 2 of its tasks (drain the node *; to stop *)
        web=volume-per-slot,parallelism-2 task2=slot2,starting task3=slot3,on-n2 n2 | nothing

        # A task of another service, or a removed one, does not count among the replicas that stop with n1.
        web=volume-per-slot task2=slot2,on-n2 task3=slot3,on-n2 n2 db db-task=slot2 | nothing
        task2=slot2,removed                                                         | nothing
    """
    check(table, lambda case: waits_for(case.tables.tasks.by("node", "n1"), case.tables, NOW))


def test_one_replica_but_every_task_of_a_job_says_what_its_stop_waits_for():
    table = """
        # Only the first replica of a drained node says that it waits for a missing one. Waiting for a turn is not
        # reported.
        n1=drained n2 web=3-replicas task2=slot2 task3=slot3,on-n2,starting | task
        n1=drained n2 web=3-replicas task2=slot2 task3=slot3,on-n2          | nothing

        # Each task of a job says that the drain waits for it, because each has its own time limit.
        n1=drained web=job task2=slot2 | task task2

        # In a scale-down, the surplus task says that it waits for the start of the replica that has the volume.
        task=starting,on-n2 task2=slot2 n2 web=volume home=of-web,on-n2 | task2
    """
    check(table, lambda case: " ".join(case.tables.decide().blocked))
