"""What follows from a service's spec and tasks, as tables of situations."""

from flota.specs.services import hooks, replicas, service_tasks, task_images
from flota.specs.services.health_checks import health_host
from tests.unit.manager.orchestrator.situations import Situation, check


def replica_counts(case: Situation) -> str:
    counts = f"{replicas.replicas_of(case.web)} now, at most {replicas.max_replicas(case.web.spec)}"
    return f"{counts}, single slot" if replicas.has_one_replica(case.web.spec) else counts


def step_runners(case: Situation) -> str:
    runners = []
    if hooks.runs_service_steps_in_task(case.web.spec):
        runners.append("its own task")
    if hooks.has_release_task(case.web.spec):
        runners.append("a release task")
    return " and ".join(runners)


def test_the_current_and_the_highest_number_of_replicas():
    table = """
        # A replicated service has the replicas of its spec. Autoscaling never exceeds its maximum.
        web                                | 1 now, at most 1, single slot
        web=2-replicas                     | 2 now, at most 2
        web=scales-up-to-5,autoscaled-to-9 | 5 now, at most 5

        # Other modes count as one replica, but only a job with one completion is limited to a single slot.
        web=job               | 1 now, at most 1, single slot
        web=job,2-completions | 1 now, at most 1
        web=global            | 1 now, at most 1
        web=global-job        | 1 now, at most 1
    """
    check(table, replica_counts)


def test_which_task_runs_the_steps_of_a_service():
    table = """
        # A release task runs the release command, and the steps that run once for the service. Nothing else needs one.
        web=release-stage    | a release task
        web=pre-start-step   | a release task
        web=per-replica-step | nothing
        web=volume           | nothing

        # A job, or a service with a local volume, runs those steps in its own task.
        web=pre-start-step,job               | its own task
        web=pre-start-step,global-job        | its own task
        web=pre-start-step,volume,2-replicas | its own task

        # With shared storage, only a service with a single replica runs them in its own task.
        web=pre-start-step,nfs-volume            | its own task
        web=pre-start-step,nfs-volume,2-replicas | a release task
        web=pre-start-step,nfs-volume,global     | a release task
    """
    check(table, step_runners)


def test_only_some_tasks_run_the_steps_before_a_start():
    table = """
        # Every replica runs a per-replica step, but only a task that is chosen for it runs the service's step.
        task=per-replica-step                  | runs 1 of 1 steps
        task=pre-start-step                    | runs 0 of 1 steps
        task=pre-start-step,runs-service-steps | runs 1 of 1 steps

        # A canary or a release task can run steps, but a one-off task never does.
        task=pre-start-step,runs-service-steps,canary          | runs 1 of 1 steps
        task=pre-start-step,runs-service-steps,release-command | runs 1 of 1 steps
        task=pre-start-step,runs-service-steps,one-off         | runs 0 of 1 steps
    """
    check(table, lambda case: f"runs {len(hooks.steps_of(case.task))} of 1 steps")


def test_a_slot_is_given_up_when_its_policy_allows_no_restart():
    table = """
        # A failed task that was shut down without a replacement is given up, if its policy limits restarts.
        web=no-restart task=failed,told-to-stop     | task is given up
        web=max-1-restarts task=failed,told-to-stop | task is given up
        task=failed,told-to-stop                    | nothing
        web=no-restart task=failed                  | nothing

        # A task that was stopped, or has done its work, is not given up.
        web=no-restart task=stopped                             | nothing
        web=no-restart task=failed,told-to-stop,by-service-stop | nothing
        web=no-restart task=complete,told-to-stop               | nothing

        # Only an up-to-date replica counts, whose slot still exists and whose run is the current one.
        web=no-restart task=failed,told-to-stop,old          | nothing
        web=no-restart task=one-off,failed,told-to-stop      | nothing
        web=no-restart task=failed,removed                   | nothing
        web=no-restart task=failed,told-to-stop,of-other-run | nothing

        # Only the newest task of a slot counts.
        web=no-restart task=failed,told-to-stop task2=stopped              | nothing
        web=no-restart task=failed,told-to-stop,just-started task2=stopped | task is given up
    """
    check(
        table, lambda case: ", ".join(f"{task.id} is given up" for task in service_tasks.given_up(case.web, case.tasks))
    )


def test_a_global_service_warns_of_nodes_that_only_its_platforms_exclude():
    table = """
        # Only a global service warns of a node of another architecture.
        web=global,needs-arm        | warnings: 1
        web=needs-arm               | warnings: 0
        web=global,needs-arm n1=arm | warnings: 0

        # It does not warn of a node that its constraints exclude anyway.
        web=global,needs-arm,needs-n2 | warnings: 0
    """
    check(table, lambda case: f"warnings: {len(task_images.platform_warnings(case.web.spec, case.nodes))}")


def test_a_task_is_to_restart_only_while_it_is_held_back():
    table = """
        # A task waits to restart if it follows a task that ended, and may not start yet.
        task=held,crash-looping     | waits to restart
        task=starting,crash-looping | does not wait to restart
        task=held                   | does not wait to restart
    """
    check(
        table, lambda case: "waits to restart" if service_tasks.is_to_restart(case.task) else "does not wait to restart"
    )


def test_which_changes_replace_a_task():
    table = """
        # A service's first network policy replaces a task, unless the task's node is known to enforce policies.
        task=older-spec-version web=allows-only-db                    | replaced
        task=older-spec-version web=allows-only-db n1=none            | replaced
        task=older-spec-version web=allows-only-db n1=enforces-policy | kept
        task=older-spec-version,allows-only-db web=allows-only-db     | kept

        # A first route replaces a task, because the reverse proxy cannot reach it.
        task=older-spec-version web=route-without-host | replaced

        # A changed constraint replaces a task that has no node yet, but not one whose node still fits.
        task=older-spec-version,needs-n1,pending | replaced
        task=older-spec-version,needs-n1         | kept

        # A changed limit of replicas per node replaces a task, but changed registry credentials do not.
        task=older-spec-version,one-per-node            | replaced
        task=older-spec-version,pending,old-credentials | kept
    """
    check(table, lambda case: "replaced" if service_tasks.is_outdated(case.web, case.task, case.n1) else "kept")


def test_the_host_of_a_health_check():
    table = """
        # Only an HTTP check has a Host header: that of the first route with a host that is no wildcard.
        web=http-check,route-without-host,wildcard-route,route-for-b | b
        web=route-for-a                                              | nothing
    """
    check(table, lambda case: health_host(case.web.spec))


def test_the_images_of_a_task():
    table = """
        # A task needs its own image `new`, and those that its mounts and steps name.
        task=volume,pre-start-step                   | new
        task=mounts-image-files,step-with-image-tool | new files tool

        # An image is pinned to the id of its variant only on a known node of that architecture. Here, n1 is amd64.
        task=variant-1-for-amd64         | new@1
        task=variant-1-for-arm64         | new
        task=variant-1-for-amd64 n1=none | new
    """
    check(table, lambda case: " ".join(task_images.images_of(task_images.for_node(case.task, case.n1).spec)))
