"""When a command's wait for a service ends, and what it shows meanwhile."""

from types import SimpleNamespace

from flota.specs.incremental import at_once
from flota.specs.rollout import slots, status
from flota.specs.services.convergence import Convergence
from flota.specs.services.stability import Stability, Stuck
from tests.unit.manager.orchestrator.situations import Situation, check


def convergence_of(case: Situation, goal: slots.Goal = slots.Goal.STABLE) -> Convergence:
    stored = status.evaluate(case.web, case.tasks, case.nodes, None, case.world.now).rollout
    return Convergence(
        case.web, goal=goal, tasks={task.id: task for task in case.tasks}, nodes=case.nodes, stored=stored
    )


def observed(case: Situation) -> Convergence:
    convergence = convergence_of(case)
    convergence.progress()
    return convergence


def shown(case: Situation) -> str:
    """Return what a wait shows at its start and two seconds later."""
    wait = Stability({"web": convergence_of(case)}, 0.0, None)
    lines = []

    def show(_name, progress, seconds_left):
        lines.append("waiting" if seconds_left is None else f"{seconds_left:g}s left")
        if progress.message:
            lines.append(progress.message)

    def shown_at(now):
        lines.clear()
        at_once(wait.observe(now, SimpleNamespace(note=lines.append, show=show)))
        return ", ".join(lines)

    return f"at first: {shown_at(0.0)}; after 2s: {shown_at(2.0)}"


def first_line(case: Situation) -> str:
    convergence = convergence_of(case)
    convergence.doubted.add("task")
    progress = convergence.progress()
    line = progress.lines[0]
    return f"{progress.word}: {line.place} {line.state} [{line.node}] {line.note}"


def end_of_wait(case: Situation) -> str:
    """Wait with a timeout of 10 seconds, while nothing changes."""
    wait, now = Stability({"web": convergence_of(case)}, 0.0, 10.0), 0.0
    try:
        while not wait.check(now):
            if (pause := wait.next_check(now)) is None or now > 60:
                return "keeps waiting"
            now += pause
    except Stuck as stuck:
        return f"fails after {now:g}s: {stuck}"
    return f"succeeds after {now:g}s"


def needed_tasks(case: Situation) -> str:
    to_start = convergence_of(case, slots.Goal.STARTED).progress().wanted
    to_complete = convergence_of(case, slots.Goal.COMPLETED).progress().wanted
    return f"{to_start} to start, {to_complete} to complete"


def test_a_wait_times_out_unless_work_is_under_way():
    table = """
        # A wait ends at once if the service is stable, paused, rolled back or in a crash loop.
        task=proven             | succeeds after 0s
        web=update-paused       | fails after 0s: * paused:
        web=rolled-back         | fails after 0s: * rolled back: crash
        task=held,crash-looping | fails after 0s: * failed 3 times

        # Without progress, the wait fails at its timeout of 10s, and says why the first task is not running.
        task=unschedulable                      | fails after 10s: * web.1 is pending: full*
        task=pending,message-queued             | fails after 10s: * web.1 is pending: queued
        task=failed,told-to-stop task2=starting | fails after 10s: * web.1 is starting: 1 failed: *

        # A health check's start period of 40s, or an update's monitor time of 5s, extends the timeout.
        task=starting web=health-check | fails after 50s: *
        web=updating                   | fails after 15s: * checks that new tasks keep running for 5s (*)

        # A wait does not time out while a task is being prepared, or a job or a release command runs.
        task=preparing    | keeps waiting
        web=job           | keeps waiting
        web=release-stage | keeps waiting
    """
    check(table, end_of_wait)


def test_one_task_starts_a_job_but_all_have_to_complete():
    table = """
        # A service has started when all of its tasks have, but a job when one has. Both need all tasks to complete.
        web=2-replicas        | 2 to start, 2 to complete
        web=job,2-completions | 1 to start, 2 to complete
    """
    check(table, needed_tasks)


def test_a_wait_explains_itself_once_it_stalls():
    table = """
        # A converged service counts down its monitor time, or says why it has no task to monitor.
        task                          | at first: 5s left; after 2s: 3s left
        web=no-restart task=complete  | at first: 0s left, 1 of 1 tasks have exited *; after 2s: 0s left, *
        web=global,needs-n2 task=none | at first: web: no node takes *; after 2s: web: *

        # A wait explains a starting task only once it stalls, but a blocked task or a release command at once.
        task=starting      | at first: waiting; after 2s: waiting, task web.1 on n1 is starting
        task=unschedulable | at first: waiting, * has no node: full, To see why *; after 2s: waiting, *, To see why *
        web=release-stage,updating,update-message-runs | at first: waiting, runs; after 2s: waiting, runs

        # A failure is not shown as progress, because the wait's error reports it.
        web=update-failed | at first: waiting; after 2s: waiting
    """
    check(table, shown)


def test_the_line_of_a_slot():
    table = """
        # A line shows the slot, the state and the [node]. The slot of a global task is its node.
        task=message-started | tasks: 1 running [n1]
        web=global           | tasks: n1 running []
        web=job              | job tasks: 1 running [n1]

        # A task whose node owes a confirmation is shown as unconfirmed, but only if it seems to be running and ready.
        task=asked-to-confirm                         | tasks: 1 unconfirmed [n1] its node *
        task=asked-to-confirm,unready                 | tasks: 1 running [n1]
        task=asked-to-confirm,complete web=no-restart | tasks: 1 complete [n1]

        # A line adds the task's error, but no failures of tasks that are no longer stored.
        task=failed,error-oom       | tasks: 1 failed [n1] oom
        task=starting,crash-looping | tasks: 1 starting [n1]
    """
    check(table, first_line)


def test_only_ready_tasks_with_a_monitor_time_are_confirmed():
    table = """
        # Before a wait succeeds, nodes confirm the tasks that are running, unless the monitor is off.
        task                         | confirm task
        task=starting                | nothing
        task=complete web=no-restart | nothing
        web=monitor-0s               | nothing
    """
    check(table, lambda case: ", ".join(f"confirm {task_id}" for task_id in observed(case).to_confirm()))


def test_advice_names_what_no_node_offers():
    table = """
        # Only a task that finds no node gets the hint at `service explain`.
        task=starting                                | nothing
        web=reserves-cpu,needs-n2 task=unschedulable | To see why *

        # The advice names the constraint or the reservation, whichever the scheduler found lacking.
        web=reserves-cpu,needs-n2 task=unmet-constraints | * a node with node.id==n2. To see why *
        web=reserves-cpu,needs-n2 task=too-large         | * a node with 1 unreserved CPUs. To see why *
        web=reserves-1024-bytes task=too-large           | * a node with 1* of unreserved memory. To see why *
    """
    check(table, lambda case: " ".join(observed(case).placement_advice()))


def test_a_success_warns_of_closed_ports_and_unkept_files():
    table = """
        # A successful wait warns once of all tasks that do not listen on a published port, or have closed it.
        web=publishes-80 task=proven,has-process                            | service web: task web.1: does not listen *
        web=publishes-80,2-replicas task=proven,has-process task2=proven,has-process,slot2 | * web.1 and 1 more: *
        web=publishes-80 task=proven,has-process,listens-on-80,ports-closed | * does not listen *
        web=publishes-80 task=proven,has-process,listens-on-80              | nothing

        # Ports are not judged before the worker has reported a process, or before the monitor time is over.
        web=publishes-80 task=proven      | nothing
        web=publishes-80 task=has-process | nothing
    """
    check(table, lambda case: " ".join(observed(case).warnings()))
