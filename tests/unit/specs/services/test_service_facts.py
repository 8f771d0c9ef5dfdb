"""What follows from a service's spec and tasks, as tables of situations."""

from flota.specs.services import hooks, replicas, service_tasks, task_images, worker_features
from flota.specs.services.health_checks import health_host
from tests.unit.manager.orchestrator.situations import check


def test_the_current_and_the_highest_number_of_replicas():
    table = """
        web                                                | (1, 1, True)
        web=2-replicas                                            | (2, 2, False)
        web=global                                         | (1, 1, False)
        web=global-job                                     | (1, 1, False)
        web=job                                            | (1, 1, True)
        web=job,2-completions    | (1, 1, False)
        web=spec.autoscale.max_replicas:5,scale.replicas:9 | (5, 5, False)
    """
    check(
        table,
        lambda case: (
            replicas.replicas_of(case.web),
            replicas.max_replicas(case.web.spec),
            replicas.has_one_replica(case.web.spec),
        ),
    )


def test_which_task_runs_the_steps_of_a_service():
    table = """
        web=volume                                         | (False, False)
        web=release-stage                                        | (False, True)
        web=pre-start-step                                           | (False, True)
        web=per-replica-step | (False, False)
        web=pre-start-step,job                                       | (True, False)
        web=pre-start-step,global-job                                | (True, False)
        web=pre-start-step,volume,2-replicas                                | (True, False)
        web=pre-start-step,nfs-volume                                     | (True, False)
        web=pre-start-step,nfs-volume,2-replicas                                 | (False, True)
        web=pre-start-step,nfs-volume,global                              | (False, True)
    """
    check(table, lambda case: (hooks.runs_service_steps_in_task(case.web.spec), hooks.has_release_task(case.web.spec)))


def test_a_slot_is_given_up_when_its_policy_allows_no_restart():
    table = """
        web=no-restart task=failed,told-to-stop                       | 1
        web=max-1-restart task=failed,told-to-stop                      | 1
        task=failed,told-to-stop                                      | 0
        web=no-restart task=failed                                | 0
        web=no-restart task=stopped                               | 0
        web=no-restart task=complete,told-to-stop                     | 0
        web=no-restart task=failed,removed                        | 0
        web=no-restart task=one-off,failed,told-to-stop               | 0
        web=no-restart task=failed,told-to-stop,old                   | 0
        web=no-restart task=failed,told-to-stop,by-service-stop          | 0
        web=no-restart task=failed,told-to-stop,job_iteration.index:9 | 0
        web=no-restart task=failed,told-to-stop task2=stopped         | 0
        web=no-restart task=failed,told-to-stop,just-started task2=stopped   | 1
    """
    check(table, lambda case: len(service_tasks.given_up(case.web, case.tasks)))


def test_a_setting_that_older_workers_lack_needs_a_feature():
    table = """
        task=volume,health-check                            | False
        task=spec.container.mounts.image_writable:true | True
        task=pre-start-step               | True
        task=post-start-hook              | True
        task=spec.container.pre_stop:{}                | True
        task=http-check      | True
        task=spec.container.healthcheck.tcp:80         | True
    """
    check(table, lambda case: worker_features.needed_feature(case.task.spec) is not None)


def test_a_global_service_warns_of_nodes_that_only_its_platforms_exclude():
    table = """
        web=global,needs-arm                                                | 1
        web=needs-arm                                                       | 0
        web=global,needs-arm,needs-n2                                       | 0
        web=global,needs-arm n1=description.platform.architecture:'aarch64' | 0
    """
    check(table, lambda case: len(task_images.platform_warnings(case.web.spec, case.nodes)))


def test_only_some_tasks_run_the_steps_before_a_start():
    table = """
        task=pre-start-step                                      | 0
        task=per-replica-step | 1
        task=pre-start-step,runs_service_steps:true              | 1
        task=pre-start-step,runs_service_steps:true,canary       | 1
        task=pre-start-step,runs_service_steps:true,release-command      | 1
        task=pre-start-step,runs_service_steps:true,one-off      | 0
    """
    check(table, lambda case: len(hooks.steps_of(case.task)))


def test_a_task_is_to_restart_only_while_it_is_held_back():
    table = """
        task=held,crash-looping     | True
        task=starting,crash-looping | False
        task=held             | False
    """
    check(table, lambda case: service_tasks.is_to_restart(case.task))


def test_which_changes_replace_a_task():
    table = """
        task=older-spec-version web=spec.allow_from:'db'                             | True
        task=older-spec-version web=spec.allow_from:'db' n1=none                     | True
        task=older-spec-version web=spec.allow_from:'db' n1=description.enforces_policy:true | False
        task=older-spec-version,allow_from:'db' web=spec.allow_from:'db'             | False
        task=older-spec-version web=spec.routes:{}                                   | True
        task=older-spec-version,needs-n1                                             | False
        task=older-spec-version,needs-n1,pending                                     | True
        task=older-spec-version,one-per-node                                         | True
        task=older-spec-version,pending,spec.container.registry_auth:'old'           | False
    """
    check(table, lambda case: service_tasks.is_outdated(case.web, case.task, case.n1))


def test_the_host_of_a_health_check():
    table = """
        web=spec.routes.host:'a'                                         |
        web=http-check,spec.routes:{},spec.routes.host:'*.a',spec.routes.host:'b' | b
    """
    check(table, lambda case: health_host(case.web.spec))


def test_the_images_of_a_task():
    table = """
        task=volume,pre-start-step                                                 | new
        task=spec.container:{mounts:{type:TYPE_IMAGE;source:'files'};pre_start:{image:'tool'}} | new files tool
        task=spec.container.image_variants:{image:'new';architecture:'amd64';id:'1'} | new@1
        task=spec.container.image_variants:{image:'new';architecture:'arm64';id:'1'} | new
        task=spec.container.image_variants:{image:'new';architecture:'amd64';id:'1'} n1=none | new
    """
    check(table, lambda case: " ".join(task_images.images_of(task_images.for_node(case.task, case.n1).spec)))
