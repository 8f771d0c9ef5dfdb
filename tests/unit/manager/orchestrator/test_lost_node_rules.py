"""What happens to the tasks of a node that is unreachable or has returned, as tables of situations."""

from flota.manager.orchestrator.lost_nodes import orphans, replacing
from flota.manager.orchestrator.tasks import is_news_for_tasks
from tests.unit.manager.orchestrator.situations import Situation, check


def test_the_time_until_a_task_counts_as_lost():
    table = """
        web                                                                                    | 15.0
        web cluster=none                                                                       | 15.0
        web=2-replicas                                                                                | 0.0
        web=global                                                                             | 0.0
        web=2-replicas,scheduled                                                                      | 15.0
        web=never-lost                                                                         | inf
        cluster=spec.lost_after.duration.seconds:7                                             | 7.0
        web=volume cluster=spec.volume_on_loss:ON_LOSS_WAIT                                    | inf
        web=volume,lost-after-7s cluster=spec.volume_on_loss:ON_LOSS_WAIT | 7.0
        web=failover-volume,lost-after-7s                                          | inf
    """
    check(table, lambda case: replacing.lost_after(case.web, case.cluster))


def test_a_task_says_what_happens_to_it():
    table = """
        n1                         |
        n1=none task=presumed-lost |
        n1=left                    |
        n1=down,drained            |
        n1=down task=held          |
        n1=down task=failed        |
        n1=down                    | n1 is unreachable: the task counts as lost from 1970-01-01 00:16:45 UTC
        n1=down task=told-to-stop      | * the task counts as stopped from *
        n1=down task=presumed-lost | n1 is unreachable: the task may still run*
        n1 task=presumed-lost      | n1 is back: *
        n1=restarting              | flota on n1 is stopped or restarts: *
        n1=down web=never-lost     | * until the node is drained or removed (lost-after is never)
        n1=down,status.drained_before:true web=never-lost | * made active and drained again (lost-after is never)
        n1=down web=volume cluster=spec.volume_on_loss:ON_LOSS_WAIT | * only writer of volume data
        n1=down web=failover-volume                                          | * when its lease of * has run out
    """
    check(table, lambda case: replacing.waiting_in_words(case.task, case.web, case.n1, case.cluster))


def test_a_returned_task_runs_on_unless_its_replacement_is_the_better_one():
    table = """
        task=returned                                             | task RUNNING (runs on: its node is back)
        task=presumed-lost                                        | task RUNNING (*)
        task=presumed-lost n1=back-10s-ago task2=pending             | task2 READY
        task=presumed-lost n1=unknown task2=pending               | task2 READY
        task=presumed-lost n1=back-10s-ago task2=starting            |
        task=presumed-lost,set_aside.reported_at.seconds:1 n1=back-10s-ago task2=starting |
        task=returned n1=back-10s-ago task2=pending                  | task RUNNING (*), task2 REMOVE (not needed: *)
        task=returned task2=starting                              | task RUNNING (*), task2 SHUTDOWN (*)
        task=returned task2=unready                             | task RUNNING (*), task2 SHUTDOWN (*)
        task=returned task2=ports-closed                                | task RUNNING (*), task2 SHUTDOWN (*)
        task=returned,ports-closed task2 web=2-replicas                        | task SHUTDOWN (* not known to be ready)
        task=returned,preparing task2=starting                    | task SHUTDOWN (* has started before it)
        task=returned,preparing task2=held                        | task RUNNING (*), task2 REMOVE (*)
        task=returned task2=complete                              | task RUNNING (*), task2 SHUTDOWN (*)
        task=returned task2=stopped                               | task RUNNING (*)
        task=returned task2=on-n2                                    | task RUNNING (*), task2 SHUTDOWN (*)
        task=returned task2                                       | task SHUTDOWN (* it already serves the clients)
        task=returned task2=on-n2 n2=unknown                         |
        task=returned task2=on-n2 n2=restarting                      | task SHUTDOWN (*)
        task=presumed-lost task2                                  | task SHUTDOWN (* not known to be ready)
        task=returned,unready task2                             | task SHUTDOWN (* not known to be ready)
        task=returned,old task2                                   | task SHUTDOWN (* it is newer)
        task=returned,just-started task2                                 | task SHUTDOWN (* it was there first)
        task=returned task2 web=2-replicas                               | task RUNNING (*), task2 SHUTDOWN (*)
        task=returned,old task2=old web=2-replicas                       | task RUNNING (*), task2 SHUTDOWN (*)
        task=returned,older-spec-version task2 web=2-replicas | task RUNNING (*), task2 SHUTDOWN (*)
        task=returned task2 web=2-replicas,volume n1=flapping            | task SHUTDOWN (* is flapping)
        task=returned task2 web=volume                            | task RUNNING (*), task2 SHUTDOWN (*)
        task=returned task2 web=read-only-volume                         | task SHUTDOWN (*)
        task=returned task2 web=tmpfs                             | task SHUTDOWN (*)
        task=returned task2 web=job                               | task RUNNING (*), task2 SHUTDOWN (*)
        task=returned task2=complete web=job                      | task SHUTDOWN (* has done its work)
        task=returned,complete web=job                            | task RUNNING (has succeeded *)
        task=returned,complete,old web=restart-on-failure                 | task SHUTDOWN
        task=returned,failed                                      | task SHUTDOWN
        task=returned web=stopped n1=down                         | task SHUTDOWN (the service was stopped*)
        task=returned task2=starting task3=slot2 web=2-replicas n1=flapping,back-10s-ago |
        task=returned task2=starting web=2-replicas n1=flapping          | task RUNNING (*), task2 SHUTDOWN (*)
        task=returned task2=starting web=2-replicas n1=back-10s-ago         | task RUNNING (*), task2 SHUTDOWN (*)
        task=returned task2=starting n1=flapping,back-10s-ago        | task RUNNING (*), task2 SHUTDOWN (*)
        task=returned task2=held web=2-replicas n1=flapping,back-10s-ago    | task RUNNING (*), task2 REMOVE (*)
        task=returned task2=pending web=2-replicas n1=flapping,back-10s-ago | task RUNNING (*), task2 REMOVE (*)
        task=returned,needs-n2                                    | task SHUTDOWN (* does not take the task any longer)
        task=returned n1=drained                                  | task SHUTDOWN (* does not take the task any longer)
        task=returned n1=drained n2                               | task RUNNING (runs on until it can be moved*)
        task=returned n1=drained n2 task2=on-n2,starting             | task SHUTDOWN (*)
        task=returned n1=drained n2 task2=on-n2,starting web=start-first | task RUNNING (*), task2 SHUTDOWN (*)
        task=returned n1=drained n2 task2=on-n2 web=start-first      | task SHUTDOWN (*)
        task=presumed-lost,preparing,just-started n1=back-10s-ago task2=pending | task RUNNING (*), task2 REMOVE (*)
        task=presumed-lost,preparing n1=back-10s-ago task2=pending       | task2 READY
        task=presumed-lost,just-started n1=back-10s-ago task2=pending           | task2 READY
        task=presumed-lost n1=back-10s-ago task2=held,pending            |
        task=returned task2=returned                                  | task RUNNING (*)
        task=returned,starting task2=starting                         | task RUNNING (*), task2 SHUTDOWN (*)
        task=presumed-lost,starting,just-started n1=back-10s-ago task2=pending  | task2 READY
        task=returned task2=of-earlier-run,complete web=job    | task RUNNING (*)
        task=presumed-lost,failed n1=down         | task SHUTDOWN
        task=presumed-lost,preparing,reported-10s-ago n1=back-10s-ago task2=pending | task2 READY
        task=returned n1=drained n2 task2=pending | task RUNNING (*), task2 REMOVE (*)
        task=returned task2 web=job n1=flapping   | task RUNNING (*), task2 SHUTDOWN (*)
        task=returned n1=unknown task2=pending    | task2 READY
    """
    check(table, Situation.writes)


def test_a_task_is_orphaned_when_no_report_can_matter():
    table = """
        n1=back-10s-ago                                 | False
        n1=left                                      | False
        n1=none                                      | True
        n1=none task=failed                          | False
        n1=none task=holds_lease:true                | False
        n1=down                                      | False
        n1=down,drained                              | True
        n1=down,drained,since-in-99000s  | False
        n1=down task=told-to-stop                        | True
        n1=down task=no-service                   | True
        n1=down task=presumed-lost                   | False
        n1=down task=presumed-lost task2=on-n2,starting | False
        n1=down task=presumed-lost task2=on-n2          | True
    """
    check(table, lambda case: bool(orphans.orphaned("n1", case.tables, 2 * orphans.ORPHAN_AFTER)))


def test_only_some_changes_of_a_node_concern_its_tasks():
    table = """
        n1=unknown                        | False
        n1=left                           | True
        n1=paused                         | True
        n1=restarting                     | True
        n1=rebooting                      | True
        n1=shutting-down                  | True
        n1=role:NODE_ROLE_MANAGER         | True
        n1=status.address:'192.0.2.1'     | True
        n1=replaceable-long-ago | True
    """
    check(table, lambda case: is_news_for_tasks(Situation("").n1, case.n1))


def test_a_global_task_says_why_it_stops():
    table = """
        web=global n1=down    | task SHUTDOWN (its node is unreachable)
        web=global n1=drained | task SHUTDOWN (its node does not take *)
    """
    check(table, Situation.writes)


def test_an_orphaned_task_says_why():
    table = """
        n1=none         | its node was removed from the swarm
        n1=down,drained | its node has been down for 24 hours
    """
    check(table, lambda case: orphans.orphaned("n1", case.tables, 10**6)[0].update[0].status.message)


def test_a_task_of_a_removed_service_waits_for_nothing():
    case = Situation("n1=down")
    assert not replacing.waiting_in_words(case.task, None, case.n1, case.cluster)
