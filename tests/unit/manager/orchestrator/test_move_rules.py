"""Which tasks move to another node, and how, as tables of situations."""

from flota.manager.orchestrator import relocation, relocation_policy, restart, task_version
from flota.manager.orchestrator.rebalance import movable
from flota.manager.orchestrator.rebalance.tied_followers import requests_to_return
from flota.manager.orchestrator.rollout import results
from flota.manager.orchestrator.slots import by_slot
from tests.unit.manager.orchestrator.situations import Situation, check


def test_a_task_runs_on_only_if_it_can_be_moved():
    table = """
        n2                                                 | False
        n2 n1=drained                                      | True
        n2 task=evicted                                    | True
        n2 task=evicted n1=left                            | False
        n2 task=evicted n1=none                            | False
        n2 n1=drained task=starting                        | False
        n2 n1=drained web=global                           | False
        n2 n1=drained web=no-restart                       | False
        n2 n1=drained web=needs-n1                         | False
        n2 n1=drained web=needs-arm                        | False
        n2 n1=drained web=one-per-node                     | True
        n2 n1=drained web=one-per-node task2=on-n2,slot2      | False
        n2 n1=drained web=one-per-node db db-task=on-n2,slot2 | True
        n1=drained                                         | False
        n1=drained web=start-first                         | True
        n1=drained n2=paused                               | False
        n1=drained n2=left                                 | False
        n1=drained n2=down                                 | True
        n1=drained n2=rebooting                            | True
        n1=drained n2=rebooting,paused                     | False
        n1=rebooting task=evicted                          | False
        n2 n1=shutting-down                                | False
        n2 n1=shutting-down web=start-first                | True
        n2=down n1=shutting-down web=start-first           | False
        n2 n1=restarting task=evicted                      | False
        n2 n1=restarting task=evicted web=start-first      | True
        n2 n1=rebooting                                    | True
        n1=rebooting                                       | False
        n2 n1=rebooting,restarting                         | False
        n2 n1=rebooting web=no-restart                     | False
        n2 n1=rebooting task=canary                        | False
        n2 n1=rebooting web=beside-db                           | False
        n2 n1=rebooting task=bind_search.suitable_node_ids:'n1' | False
        n2 n1=rebooting task=bind_search.suitable_node_ids:'n2' | True
        n2 n1=drained web=avoids-web task2=on-n2,slot2                  | False
        n2 n1=drained,has-data web=volume home=of-web           | False
        n2 n1=drained,has-data web=reads-pinned-volume                        | False
        n2=has-data n1=drained,has-data web=reads-pinned-volume               | True
        n2 n1=drained web=reads-pinned-volume                                 | True
    """
    check(table, lambda case: relocation_policy.is_moved(case.web, case.task, case.tables))


def test_the_steps_of_a_move():
    table = """
        n1=drained n2                                         | create new READY
        n1=drained n2 task2=prepared-move,on-n2                           | task2 READY, task SHUTDOWN (moved: *)
        n1=drained n2 task2=prepared-move,on-n2,preparing                 |
        n1=drained n2 task2=prepared-move,on-n2,delay-ends-in-1s   |
        n1=drained n2 task2=prepared-move,on-n2,failed,delay-ends-in-1s |
        n1=drained n2 task2=prepared-move,on-n2,failed | create new READY, task2 SHUTDOWN (the move failed: *)
        n2 task2=prepared-move,on-n2,failed,delay-ends-in-1s       | task2 SHUTDOWN (the move failed: *)
        n1=drained n2 task2=prepared-move,unschedulable                |
        n2 task2=prepared-move,unschedulable | task2 SHUTDOWN (the move is cancelled: task may stay)
        n2 task2=prepared-move,unschedulable,on-n2                        | task2 SHUTDOWN (the move is cancelled: full)
        n2 task2=prepared-move,pending,on-n2                              |
        n2 task2=prepared-move,on-n2,old web=update-failed                       | task2 SHUTDOWN (its spec is outdated)
        n2 task2=prepared-move,on-n2,old task=old web=update-failed              | task2 READY, task SHUTDOWN (moved: *)
        n2 task2=prepared-move,on-n2,on-trial                             | task2 RUNNING
        n2 task2=prepared-move,pending,on-n2,on-trial                     |
        n1=drained n2 task=old task2=starting,on-n2 web=update-failed   | task2 SHUTDOWN (its update is paused*)
        n1=drained n2 task=old task2=unschedulable web=update-paused | task2 SHUTDOWN (its update is paused*)
        n2 task2=prepared-move,on-n2,failed task3=slot2 web=2-replicas | task2 SHUTDOWN (the move failed: *)
        n2 task2=prepared-move,needs-room-of-task                    | task2 READY, task SHUTDOWN (moved: *)
        n2 task2=prepared-move,on-n2,older-spec-version,needs-n2            | task2 READY, task SHUTDOWN (moved: *)
        n2 task2=moved,replaces-task,on-trial,pending   |
        n1=drained n2 task2=prepared-move,unschedulable,on-n2   | task2 SHUTDOWN (the move is cancelled: full)
        n2 task=unschedulable,on-n2                    |
    """
    check(table, Situation.writes)


def test_a_rebalance_touches_only_a_service_at_rest():
    table = """
        task2=slot2          | 2
        task2=slot2,needs-n1 | 0
        task2                | 0
        task2=told-to-stop       | 0
        task=starting        | 0
        n1=none              | 0
        n1=restarting        | 0
        web=global           | 0
        web=stopped          | 0
        web=updating         | 0
        web=update-paused           | 0
        web=release-stage          | 0
        web=update-failed           | 1
    """
    check(table, lambda case: len(movable.settled_tasks(case.web, case.tables)))


def test_a_move_lasts_until_the_old_task_has_stopped_and_the_new_one_is_ready():
    table = """
        task=starting                               | False
        task=moved                                  | False
        task2=prepared-move                                  | True
        task=told-to-stop task2=moved,replaces-task         | True
        task=told-to-stop task2=moved,replaces-task,stopped | False
        task=stopped task2=moved,replaces-task          | False
    """
    check(table, lambda case: movable.is_moving(case.web, case.tables))


def test_a_replacement_keeps_its_version_while_that_can_be_created():
    table = """
        task=old                                                        | old
        task=old web=job                                                | new
        task=old web=rolling-back                                       | new
        task=old,missing-secret                                                 | new
        task=old,missing-config                                                 | new
        task=old,missing-network                                                | new
        task=old web=spec.endpoint.ports.target_port:80                 | old
        task=old web=spec.endpoint.ports.publish_mode:PUBLISH_MODE_HOST | new
    """
    check(table, lambda case: task_version.version_for(case.web, case.task, case.tables).spec.task.container.image)


def test_a_task_says_why_it_is_replaced():
    table = """
        task=complete                                               | exited with status 0
        task=failed                                                 | failed: no reason given
        task=failed,exit-code-2                    | failed: exit code 2
        task=failed,exit-code-2,error-oom | failed: exit code 2, oom
        task=evicted                                                | is evicted: label
        n1=none                                                     | lost its node, which is gone
        n1=down                                                     | is on n1, which is down
        n1=drained                                                  | is on n1, which is drained
    """
    check(table, lambda case: restart.why_ended(case.task, case.n1))


def test_a_task_leaves_with_its_volume_if_another_node_suits_it():
    table = """
        web=volume home=of-web n2 n1=has-data,drained       | True
        web=volume home=of-web n2 n1=has-data               | True
        web=volume home=of-web n2 n1=has-data,down          | False
        web=volume home=of-web n2 n1=has-data,shutting-down | False
        web=volume home=of-web n1=has-data,drained          | False
        web=volume home=of-web,moving n1=has-data,drained   | True
        web=volume,job home=of-web n2 n1=has-data,drained   | False
        web=volume home=of-web n2 n1=has-data task=on-n2       | False
        web=read-only-volume home n2 n1=has-data                   | False
        web=read-only-volume home n2 n1=has-data,drained           | True
    """
    check(table, lambda case: relocation_policy.leaves_with_its_volume(case.task, case.tables))


def test_a_task_awaits_a_volume_that_moves():
    table = """
        web=volume n1=has-data home=of-web        | False
        web=volume n1=has-data home=of-web,moving | True
    """
    check(table, lambda case: results.awaits_volume(case.tables, case.task))


def test_data_and_addresses_tie_a_task_to_its_node():
    table = """
        web=tmpfs                                            | False
        web=volume                                           | True
        task=spec.networks.addresses:'10.0.0.9'              | True
        task=spec.container.mounts.volume_node_affinity:true | True
    """
    check(table, lambda case: movable.is_tied(case.task, case.tables))


def test_a_service_with_a_leaving_task_depends_on_the_other_nodes():
    table = """
        n1=drained              | True
        n1=rebooting            | True
        task=evicted            | True
        n1=paused               | False
        n1=down                 | False
        n1=drained task=stopped | False
    """
    check(table, lambda case: relocation_policy.has_leaving_task("web", case.tables))


def test_a_move_says_why_it_happens():
    table = """
        n2 n1=drained                   | n1 is drained: starts after task stops
        n2 n1=rebooting web=start-first | n1 is about to be rebooted: starts before task stops
        n2 task=evicted                 | on n1: label: *
    """
    check(table, lambda case: case.tables.decide().groups[0].create[0].decisions[0].text)


def test_a_followed_service_returns_to_the_data_of_its_follower():
    table = """
        web=volume,beside-db home=of-web n1=has-data task=keeps-affinities db db-task=stopped | 1
        web=volume,beside-db home=of-web n1=has-data task=keeps-affinities db db-task | 0
        web=volume,beside-db home=of-web n1=has-data task=keeps-affinities | 0
        web=volume,beside-db home=of-web n1=has-data db db-task=stopped  | 0
        web=volume,beside-db home=of-web n1=has-data task=keeps-affinities,stopped db db-task=stopped | 0
        web=volume,beside-db home=of-web n1=has-data task=keeps-affinities,canary db db-task=stopped | 0
        web=volume,beside-db home=of-web n1=has-data task=keeps-affinities db db-task=stopped,on-n2 | 0
        web=volume,beside-db home=of-web n1=has-data task=keeps-affinities,on-n2 n2 db db-task=stopped | 0
        web=beside-db task=keeps-affinities db db-task=stopped                     | 0
        web=volume,avoids-db home=of-web n1=has-data task=keeps-affinities db db-task=stopped | 0
        web=volume,beside-web home=of-web n1=has-data task=keeps-affinities,unschedulable-from-n1 | 0
    """
    check(table, lambda case: len(requests_to_return(case.tables)))


def test_only_a_volume_of_its_slot_moves_a_replica_alone():
    table = """
        web=volume-per-slot,2-replicas n1=description.volumes.name:'data1' home=of-web,of-slot1 | data1
        web=volume n1=has-data home=of-web                                               |
    """
    check(table, lambda case: movable.own_volume(case.task, case.tables))


def test_a_move_pairs_a_new_task_with_the_running_task_that_it_replaces():
    table = """
        task2=prepared-move                  | True
        task2=replaces-task             | False
        task2=prepared-move,replaces:'other' | False
        task2=prepared-move task=held        | False
        task2=prepared-move task=failed      | False
    """
    check(table, lambda case: bool(relocation.pair_of(by_slot(case.web, case.tasks, per_node=False)[1])))
