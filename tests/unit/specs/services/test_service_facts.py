"""What follows from a service's spec and tasks, as tables of situations."""

from flota.specs.services import hooks, replicas, service_tasks, task_images, worker_features
from flota.specs.services.health_checks import health_host
from tests.unit.manager.orchestrator.situations import check


def test_the_current_and_the_highest_number_of_replicas():
    table = """
        web                                                | (1, 1, True)
        web=two                                            | (2, 2, False)
        web=global                                         | (1, 1, False)
        web=global-job                                     | (1, 1, False)
        web=job                                            | (1, 1, True)
        web=job,spec.replicated_job.total_completions:2    | (1, 1, False)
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
        web=release                                        | (False, True)
        web=step                                           | (False, True)
        web=spec.task.container.pre_start.per_replica:true | (False, False)
        web=step,job                                       | (True, False)
        web=step,global-job                                | (True, False)
        web=step,volume,two                                | (True, False)
        web=step,share                                     | (True, False)
        web=step,share,two                                 | (False, True)
        web=step,share,global                              | (False, True)
    """
    check(table, lambda case: (hooks.runs_service_steps_in_task(case.web.spec), hooks.has_release_task(case.web.spec)))


def test_a_slot_is_given_up_when_its_policy_allows_no_restart():
    table = """
        web=no-restart task=failed,unwanted                       | 1
        web=one-attempt task=failed,unwanted                      | 1
        task=failed,unwanted                                      | 0
        web=no-restart task=failed                                | 0
        web=no-restart task=stopped                               | 0
        web=no-restart task=complete,unwanted                     | 0
        web=no-restart task=failed,removed                        | 0
        web=no-restart task=one-off,failed,unwanted               | 0
        web=no-restart task=failed,unwanted,old                   | 0
        web=no-restart task=failed,unwanted,with-service          | 0
        web=no-restart task=failed,unwanted,job_iteration.index:9 | 0
        web=no-restart task=failed,unwanted task2=stopped         | 0
        web=no-restart task=failed,unwanted,young task2=stopped   | 1
    """
    check(table, lambda case: len(service_tasks.given_up(case.web, case.tasks)))


def test_a_setting_that_older_workers_lack_needs_a_feature():
    table = """
        task=volume,checked                            | False
        task=spec.container.mounts.image_writable:true | True
        task=spec.container.pre_start:{}               | True
        task=spec.container.post_start:{}              | True
        task=spec.container.pre_stop:{}                | True
        task=spec.container.healthcheck.http:'80'      | True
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
        task=step                                      | 0
        task=spec.container.pre_start.per_replica:true | 1
        task=step,runs_service_steps:true              | 1
        task=step,runs_service_steps:true,canary       | 1
        task=step,runs_service_steps:true,release      | 1
        task=step,runs_service_steps:true,one-off      | 0
    """
    check(table, lambda case: len(hooks.steps_of(case.task)))


def test_a_task_is_to_restart_only_while_it_is_held_back():
    table = """
        task=held,looping     | True
        task=starting,looping | False
        task=held             | False
    """
    check(table, lambda case: service_tasks.is_to_restart(case.task))


def test_which_changes_replace_a_task():
    table = """
        task=scaled web=spec.allow_from:'db'                             | True
        task=scaled web=spec.allow_from:'db' n1=none                     | True
        task=scaled web=spec.allow_from:'db' n1=description.enforces_policy:true | False
        task=scaled,allow_from:'db' web=spec.allow_from:'db'             | False
        task=scaled web=spec.routes:{}                                   | True
        task=scaled,needs-n1                                             | False
        task=scaled,needs-n1,pending                                     | True
        task=scaled,one-per-node                                         | True
        task=scaled,pending,spec.container.registry_auth:'old'           | False
    """
    check(table, lambda case: service_tasks.is_outdated(case.web, case.task, case.n1))


def test_the_host_of_a_health_check():
    table = """
        web=spec.routes.host:'a'                                         |
        web=spec.task.container.healthcheck.http:'80',spec.routes:{},spec.routes.host:'*.a',spec.routes.host:'b' | b
    """
    check(table, lambda case: health_host(case.web.spec))


def test_the_images_of_a_task():
    table = """
        task=volume,step                                                 | new
        task=spec.container:{mounts:{type:TYPE_IMAGE;source:'files'};pre_start:{image:'tool'}} | new files tool
        task=spec.container.image_variants:{image:'new';architecture:'amd64';id:'1'} | new@1
        task=spec.container.image_variants:{image:'new';architecture:'arm64';id:'1'} | new
        task=spec.container.image_variants:{image:'new';architecture:'amd64';id:'1'} n1=none | new
    """
    check(table, lambda case: " ".join(task_images.images_of(task_images.for_node(case.task, case.n1).spec)))
