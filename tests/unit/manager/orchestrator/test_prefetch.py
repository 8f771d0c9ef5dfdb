"""An update stops no running task until the new image is available on the service's nodes."""

import pytest

from flota.manager.orchestrator.update import prefetch
from flota.v1.objects_pb2 import Task
from flota.v1.types_pb2 import NodeAvailability, NodeState, TaskState, UpdateStatus
from tests.unit.manager.orchestrator.situations import Situation, check
from tests.unit.manager.orchestrator.tables import READY, REJECTED, RUNNING, SHUTDOWN
from tests.unit.manager.orchestrator.updates import CONTINUE, ROLLBACK, Update

PINNED = "app@sha256:" + "1" * 64


class Rollout(Update):
    """A task on each of two nodes, which answer a prefetch only when the test says so."""

    prefetches_at_once = False

    def __init__(self, image: str = "app:1", **config: object) -> None:
        super().__init__(0, **config)
        self.replicas, self.spec.task.container.image = 2, image
        self.tables.service(replicas=2, spec=self.spec)
        self.old = [self.tables.task(slot, node=f"n{slot}") for slot in (1, 2)]

    @property
    def missing(self) -> set[str]:
        return prefetch.missing(self.service, self.tables)

    @property
    def stopped(self) -> int:
        return sum(self.tables.get(task).desired_state >= SHUTDOWN for task in self.old)

    def newest(self) -> Task:
        return max(self.tables.wanted(), key=lambda task: task.meta.created_at.ToNanoseconds())

    def answer(self, node_id: str, error: str = "") -> None:
        known = self.service.update_status.prefetch
        known.spec_version = self.service.spec_version.index
        known.failed.update({node_id: error}) if error else known.fetched.append(node_id)
        self.go(rounds=3, seconds=3)


@pytest.mark.parametrize("start_first", [False, True])
def test_the_first_task_stops_when_the_last_node_has_the_image(start_first: bool) -> None:
    update = Rollout(start_first=start_first)
    update.image("app:2")
    assert update.missing == {"n1", "n2"}
    update.answer("n1")
    assert (update.missing, update.stopped) == ({"n2"}, 0)
    update.answer("n2")
    assert update.stopped
    update.go(seconds=3, rounds=20)
    assert update.state == UpdateStatus.STATE_COMPLETED
    assert not update.service.update_status.HasField("prefetch")


def test_only_nodes_that_need_the_image_and_can_answer_are_waited_for() -> None:
    update = Rollout(PINNED)
    update.spec.task.container.env.append("A=1")
    update.image(PINNED)
    assert (update.state, update.missing) == (UpdateStatus.STATE_UPDATING, set())
    update.spec.task.placement.constraints.append("node.hostname==n2")
    update.image("app:2")
    assert update.missing == {"n2"}
    update.tables.node("n2", NodeState.NODE_STATE_DOWN)
    assert not update.missing


@pytest.mark.parametrize("config", [{}, {"failure_action": ROLLBACK}])
def test_a_node_that_cannot_get_the_image_fails_the_update_before_any_task_stops(config: dict[str, object]) -> None:
    update = Rollout(**config)
    update.image("app:2")
    update.answer("n1")
    update.answer("n2", "no space is left")
    assert update.service.update_status.failure == "n2 cannot get the image: no space is left"
    assert (update.stopped, update.new()) == (0, ["app:1", "app:1"])


def test_a_failure_within_the_ratio_is_tolerated() -> None:
    update = Rollout(max_failure_ratio=0.5)
    update.image("app:2")
    update.answer("n2", "no space is left")
    update.answer("n1")
    assert update.stopped
    assert not update.service.update_status.failure


def test_the_deadline_failure_names_the_node_that_is_still_pulling() -> None:
    update = Rollout()
    update.image("app:2")
    update.answer("n1")
    update.go(seconds=100)
    assert update.service.update_status.failure.startswith("n2 did not get the image within")
    assert (update.state, update.stopped) == (UpdateStatus.STATE_PAUSED, 0)


def test_the_deadline_counts_from_the_last_progress_of_a_download() -> None:
    update = Rollout()
    update.image("app:2")
    update.answer("n1")
    for _ in range(10):
        update.service.update_status.prefetch.advanced_at.FromSeconds(round(update.tables.now))
        update.go(rounds=1, seconds=100)
    assert update.state == UpdateStatus.STATE_UPDATING
    update.go(seconds=100)
    assert update.service.update_status.failure.startswith("n2 did not get the image within")


@pytest.mark.parametrize("start_first", [False, True])
def test_an_update_that_continues_after_failures_stops_nothing_for_a_missing_image(start_first: bool) -> None:
    update = Rollout(start_first=start_first, failure_action=CONTINUE)
    update.image("app:2")
    update.service.update_status.prefetch.spec_version = update.service.spec_version.index
    update.service.update_status.prefetch.failed.update(dict.fromkeys(("n1", "n2"), "no such image"))
    for _ in range(30):
        for task in update.tables.wanted():
            if task.spec.container.image == "app:2" and task.status.state < REJECTED:
                task.node_id = "n1"
                is_new = task.status.state < TaskState.TASK_STATE_ASSIGNED
                update.tables.turn(task, TaskState.TASK_STATE_ASSIGNED if is_new else REJECTED)
        update.tables.decide()
        update.tables.now += 3
    assert (update.state, update.stopped) == (UpdateStatus.STATE_PAUSED, 0)


def test_a_drain_stops_a_task_once_its_replacement_has_the_image() -> None:
    update = Rollout()
    update.tables.node("n1", availability=NodeAvailability.NODE_AVAILABILITY_DRAIN)
    update.tables.decide()
    new = update.newest()
    new.node_id = "n2"
    for state, old_is_wanted in ((TaskState.TASK_STATE_PREPARING, RUNNING), (READY, SHUTDOWN)):
        update.tables.turn(new, state)
        update.tables.decide()
        assert update.tables.get(update.old[0]).desired_state == old_is_wanted


def test_only_a_running_outdated_task_needs_the_image_on_its_node():
    table = """
        # An update waits for the image on a node that runs an outdated task.
        web=updating,prefetching task=old          | n1
        web=updating,prefetching task=old,starting | nothing
        web=updating,prefetching                   | nothing

        # Nothing is pulled for an update that has failed.
        web=update-failed,prefetching task=old | nothing

        # A node that was removed, or whose daemon restarts, is not waited for.
        web=updating,prefetching task=old n1=none       | nothing
        web=updating,prefetching task=old n1=restarting | nothing

        # A node's answer, even a failure, ends the wait only for the version that it was about, which is 2.
        web=updating,pull-failed-on-n1 task=old           | nothing
        web=updating,pull-failed-on-n1,version-3 task=old | n1
    """
    check(table, lambda case: " ".join(prefetch.missing(case.web, case.tables)))


def test_a_failed_pull_counts_unless_the_new_task_can_try_for_itself():
    table = """
        # A failed pull fails the update if the new task cannot try before the old one stops. An update that the user
        # has paused gets no new message.
        web=updating,pull-failed-on-n1 task=old task2=needs-room-of-task
            | update paused as n1 cannot get the image: full
        web=updating,pull-failed-on-n1,continues-on-failure task=old task2=needs-room-of-task | update paused as n1 *
        web=update-paused,pull-failed-on-n1 task=old task2=needs-room-of-task                 | nothing

        # A failed pull does not count, even after the deadline, if the new task is pulling for itself or is already
        # prepared.
        web=updating,pull-failed-on-n1 task=old task2=preparing                  | update in progress
        web=updating,pull-failed-on-n1 task=old task2=held,standby               | update in progress
        web=updating-past-deadline,pull-failed-on-n1 task=old task2=held,standby | update in progress

        # A failed pull counts only on the node of an old task.
        web=updating,pull-failed-on-n1 task=old,on-n2 n2 task2=needs-room-of-task,on-n1 | update in progress

        # An update that continues on failure tolerates a failed pull for a slot that it has not begun.
        web=updating,pull-failed-on-n1,continues-on-failure,2-replicas task=old task2=held,standby task3=old,slot2
            | update in progress
    """
    check(table, Situation.update_message)
