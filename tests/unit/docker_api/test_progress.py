"""How tasks are presented to Docker's client, which derives a service's progress from them."""

import pytest

from flota.docker_api.progress import docker_slot, is_up_to_date, with_readiness
from flota.specs.task_states import CANARY_SLOTS, RELEASE_SLOT, RUN_SLOTS
from flota.v1.objects_pb2 import Service, Task
from flota.v1.types_pb2 import TaskState, UpdateStatus

RUNNING, STARTING = TaskState.TASK_STATE_RUNNING, TaskState.TASK_STATE_STARTING


def service(**fields) -> Service:
    return Service(id="s", spec={"task": {"container": {"image": "web:2"}}}, spec_version={"index": 2}, **fields)


def task(version: int = 2, **fields) -> Task:
    fields = {"desired_state": RUNNING, "status": {"state": RUNNING}} | fields
    spec = {"container": {"image": f"web:{version}"}}
    return Task(service_id="s", spec=spec, spec_version={"index": version}, **fields)


@pytest.mark.parametrize(("slot", "shown"), [(1, 0), (2, 1), (0, 0), (RUN_SLOTS + 1, RUN_SLOTS + 1)])
def test_only_the_slots_of_a_job_begin_at_0(slot: int, shown: int) -> None:
    assert (docker_slot(task(slot=slot, job_iteration={"index": 1})), docker_slot(task(slot=slot))) == (shown, slot)


def test_is_up_to_date_uses_the_orchestrators_rule() -> None:
    web, running = service(), task(slot=1)
    web.spec_version.index = 3
    web.spec.task.resources.limits.SetInParent()
    assert is_up_to_date(running, web), "the other client writes the same spec differently"
    web.spec.endpoint.ports.add(target_port=80)
    assert not is_up_to_date(running, web)


@pytest.mark.parametrize("slot", [RELEASE_SLOT, CANARY_SLOTS + 1])
def test_release_commands_and_canaries_do_not_count_as_replicas(slot: int) -> None:
    assert not is_up_to_date(task(slot=slot), service())


def test_a_lost_task_of_a_job_does_not_hide_its_replacement() -> None:
    job, run = service(job_status={"iteration": {"index": 1}}), {"slot": 1, "job_iteration": {"index": 1}}
    assert is_up_to_date(task(desired_state=TaskState.TASK_STATE_COMPLETE, **run), job)
    assert not is_up_to_date(task(desired_state=TaskState.TASK_STATE_SHUTDOWN, **run), job)


@pytest.mark.parametrize(
    ("tasks", "shown"),
    [
        pytest.param([task(), task(1)], STARTING, id="first batch of a global service"),
        pytest.param([task(proven=True), task(1)], RUNNING, id="after its monitor time"),
        pytest.param([task(), task()], RUNNING, id="no node is left"),
        pytest.param([task(slot=1), task(1, slot=2)], RUNNING, id="replicated"),
        pytest.param([task(slot=1, status={"state": RUNNING, "unready": True})], STARTING, id="unready"),
    ],
)
def test_a_task_that_must_not_count_yet_is_shown_as_starting(tasks: list[Task], shown: int) -> None:
    updating = service(update_status={"state": UpdateStatus.STATE_UPDATING})
    assert with_readiness(tasks, {"s": updating}, {})[0].status.state == shown
