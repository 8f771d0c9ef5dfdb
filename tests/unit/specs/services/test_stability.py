"""When a wait ends, as tables of situations."""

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
    lines = []
    observer = SimpleNamespace(
        note=lines.append, show=lambda _, progress, left: lines.append(f"{left} {progress.message}".strip())
    )
    wait = Stability({"web": convergence_of(case)}, 0.0, None)
    for now in (0.0, 2.0):
        at_once(wait.observe(now, observer))
    return " / ".join(lines)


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
                return "never"
            now += pause
    except Stuck as stuck:
        return f"{now:g} s: {stuck}"
    return f"{now:g} s"


def test_a_wait_times_out_unless_work_is_under_way():
    table = """
        task=proven                          | 0 s
        task=unschedulable                   | 10 s: * web.1 is pending: full*
        task=pending,status.message:'queued' | 10 s: * web.1 is pending: queued
        task=failed,told-to-stop task2=starting  | 10 s: * web.1 is starting: 1 failed: *
        task=starting web=health-check            | 50 s: *
        task=preparing                       | never
        web=job                              | never
        web=release-stage                          | never
        web=updating                         | 15 s: * waits for the monitor time *
        web=update-paused                           | 0 s: * paused:
        web=rolled-back                      | 0 s: * rolled back: crash
        task=held,crash-looping                    | 0 s: * failed 3 times
    """
    check(table, end_of_wait)


def test_one_task_starts_a_job_but_all_have_to_complete():
    table = """
        web=2-replicas                                         | [2, 2]
        web=job,2-completions | [1, 2]
    """
    check(
        table,
        lambda case: [
            convergence_of(case, goal).progress().wanted for goal in (slots.Goal.STARTED, slots.Goal.COMPLETED)
        ],
    )


def test_a_wait_explains_itself_once_it_stalls():
    table = """
        task                                              | 5.0 / 3.0
        task=starting                                     | None / None task web.1 on n1 is starting
        task=unschedulable                             | None * has no node: full / To see why * / None * / To see why *
        web=update-failed                                        | None / None
        web=release-stage,updating,update_status.message:'runs' | None runs / None runs
        web=no-restart task=complete                      | 0.0 1 of 1 tasks have exited * / 0.0 *
        web=global,needs-n2 task=none                     | web: no node takes * / web: *
    """
    check(table, shown)


def test_the_line_of_a_slot():
    table = """
        task=status.message:'started'                         | tasks: 1 running [n1]
        web=global                                            | tasks: n1 running []
        web=job                                               | job tasks: 1 running [n1]
        task=asked-to-confirm                         | tasks: 1 unconfirmed [n1] its node *
        task=asked-to-confirm,unready               | tasks: 1 running [n1]
        task=asked-to-confirm,complete web=no-restart | tasks: 1 complete [n1]
        task=failed,error-oom                        | tasks: 1 failed [n1] oom
        task=starting,crash-looping                                 | tasks: 1 starting [n1]
    """
    check(table, first_line)


def test_only_ready_tasks_with_a_monitor_time_are_confirmed():
    table = """
        task                         | ['task']
        task=starting                | []
        task=complete web=no-restart | []
        web=monitor-0s   | []
    """
    check(table, lambda case: observed(case).to_confirm())


def test_advice_names_what_no_node_offers():
    table = """
        task=starting                       |
        web=reserves-cpu,needs-n2 task=unschedulable | To see why *
        web=reserves-cpu,needs-n2 task=unmet-constraints      | * a node with node.id==n2. To see why *
        web=reserves-cpu,needs-n2 task=too-large     | * a node with 1 unreserved CPUs. To see why *
        web=reserves-1024-bytes task=too-large           | * a node with 1* of unreserved memory. To see why *
    """
    check(table, lambda case: " ".join(observed(case).placement_advice()))


def test_a_success_warns_of_closed_ports_and_unkept_files():
    table = """
        web=publishes-80 task=proven,has-process                            | service web: task web.1: does not listen *
        web=publishes-80 task=proven,has-process,listens-on-80                       |
        web=publishes-80 task=proven,has-process,listens-on-80,ports-closed                | * does not listen *
        web=publishes-80 task=proven                                |
        web=publishes-80 task=has-process                                   |
        web=publishes-80,2-replicas task=proven,has-process task2=proven,has-process,slot2 | * web.1 and 1 more: *
        web=in-stack task=proven,image-volume                    | * a VOLUME at /data, *
        web=in-stack task=proven                                 |
        web task=proven,image-volume                             |
        web=in-stack,global task=proven,image-volume             |
        web=in-stack,no-restart task=complete,image-volume       |
    """
    check(table, lambda case: " ".join(observed(case).warnings()))
