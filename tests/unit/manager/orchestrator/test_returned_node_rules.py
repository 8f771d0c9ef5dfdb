"""Whether a presumed-lost `task` or its replacement `task2` stays when the node returns, as tables of situations."""

from tests.unit.manager.orchestrator.situations import Situation, check


def test_the_decision_waits_for_the_report_of_the_node():
    table = """
        # A task without a replacement resumes once its node has reported it, or has been back for 30s.
        task=returned      | task RUNNING (runs on: its node is back)
        task=presumed-lost | task RUNNING (*)

        # Until the node is ready and has reported the task, a replacement without a node is held back.
        task=presumed-lost n1=back-10s-ago task2=pending | task2 READY
        task=presumed-lost n1=unknown task2=pending      | task2 READY
        task=returned n1=unknown task2=pending           | task2 READY
        task=returned n1=back-10s-ago task2=pending      | task RUNNING (*), task2 REMOVE (not needed: *)

        # Meanwhile, a replacement that already has a node, or is already held, is left alone.
        task=presumed-lost n1=back-10s-ago task2=starting     | nothing
        task=presumed-lost n1=back-10s-ago task2=held,pending | nothing

        # A confirmation from before the node's return is no report.
        task=presumed-lost,confirmed-before-outage n1=back-10s-ago task2=starting | nothing

        # A status of a task that is still being prepared counts as a report, if it came after the node's return.
        task=presumed-lost,preparing,just-started n1=back-10s-ago task2=pending     | task RUNNING (*), task2 REMOVE (*)
        task=presumed-lost,preparing n1=back-10s-ago task2=pending                  | task2 READY
        task=presumed-lost,preparing,reported-10s-ago n1=back-10s-ago task2=pending | task2 READY

        # A new status is not enough for a task whose program may have started.
        task=presumed-lost,starting,just-started n1=back-10s-ago task2=pending | task2 READY
        task=presumed-lost,just-started n1=back-10s-ago task2=pending          | task2 READY
    """
    check(table, Situation.writes)


def test_a_returned_task_runs_on_if_no_replacement_serves():
    table = """
        # The task resumes if its replacement is not ready, has exited or has lost its node.
        task=returned task2=starting      | task RUNNING (*), task2 SHUTDOWN (*)
        task=returned task2=unready       | task RUNNING (*), task2 SHUTDOWN (*)
        task=returned task2=ports-closed  | task RUNNING (*), task2 SHUTDOWN (*)
        task=returned task2=complete      | task RUNNING (*), task2 SHUTDOWN (*)
        task=returned task2=on-n2 n2=none | task RUNNING (*), task2 SHUTDOWN (*)

        # A stopped task, or one of an earlier run, is no replacement and is left alone.
        task=returned task2=stopped                         | task RUNNING (*)
        task=returned task2=of-earlier-run,complete web=job | task RUNNING (*)

        # Of two returned tasks in one slot, only one resumes.
        task=returned task2=returned | task RUNNING (*)

        # A task that has not started gives way to a replacement that has.
        task=returned,preparing task2=starting | task SHUTDOWN (* has started before it)
        task=returned,preparing task2=held     | task RUNNING (*), task2 REMOVE (*)
        task=returned,starting task2=starting  | task RUNNING (*), task2 SHUTDOWN (*)

        # For 30s after a flapping node returns, a service with several replicas waits for a starting replacement.
        task=returned task2=starting task3=slot2 web=2-replicas n1=flapping,back-10s-ago | nothing
        task=returned task2=starting web=2-replicas n1=flapping                   | task RUNNING (*), task2 SHUTDOWN (*)
        task=returned task2=starting web=2-replicas n1=back-10s-ago               | task RUNNING (*), task2 SHUTDOWN (*)
        task=returned task2=starting n1=flapping,back-10s-ago                     | task RUNNING (*), task2 SHUTDOWN (*)

        # A flapping node is no reason to wait for a replacement that is held or has no node.
        task=returned task2=held web=2-replicas n1=flapping,back-10s-ago    | task RUNNING (*), task2 REMOVE (*)
        task=returned task2=pending web=2-replicas n1=flapping,back-10s-ago | task RUNNING (*), task2 REMOVE (*)
    """
    check(table, Situation.writes)


def test_one_of_two_running_tasks_stays():
    table = """
        # A single replica keeps its serving replacement. With several replicas, the task resumes to restore the spread.
        task=returned task2                | task SHUTDOWN (* it already serves the clients)
        task=returned task2 web=2-replicas | task RUNNING (*), task2 SHUTDOWN (*)

        # A single replica does resume if it writes to a volume on its node.
        task=returned task2 web=volume           | task RUNNING (*), task2 SHUTDOWN (*)
        task=returned task2 web=read-only-volume | task SHUTDOWN (*)
        task=returned task2 web=tmpfs            | task SHUTDOWN (*)

        # The replacement stays if the returned task is unconfirmed or not ready.
        task=presumed-lost task2                        | task SHUTDOWN (* not known to be ready)
        task=returned,unready task2                     | task SHUTDOWN (* not known to be ready)
        task=returned,ports-closed task2 web=2-replicas | task SHUTDOWN (* not known to be ready)

        # The replacement stays if it has a newer version. A change of scale is no new version.
        task=returned,old task2                               | task SHUTDOWN (* it is newer)
        task=returned,old task2=old web=2-replicas            | task RUNNING (*), task2 SHUTDOWN (*)
        task=returned,older-spec-version task2 web=2-replicas | task RUNNING (*), task2 SHUTDOWN (*)

        # If the returned task is the younger of the two, the older one stays.
        task=returned,just-started task2 | task SHUTDOWN (* it was there first)

        # With several replicas, the replacement stays if the returned node is flapping, even if it has their volume.
        task=returned task2 web=2-replicas,volume n1=flapping | task SHUTDOWN (* is flapping)

        # The task is not stopped while its replacement's node may have failed. A restart of the daemon is no failure.
        task=returned task2=on-n2 n2=unknown    | nothing
        task=returned task2=on-n2 n2=restarting | task SHUTDOWN (*)

        # A job's task resumes to keep its progress, even on a flapping node, unless the replacement has completed.
        task=returned task2 web=job             | task RUNNING (*), task2 SHUTDOWN (*)
        task=returned task2 web=job n1=flapping | task RUNNING (*), task2 SHUTDOWN (*)
        task=returned task2=complete web=job    | task SHUTDOWN (* has done its work)
    """
    check(table, Situation.writes)


def test_a_task_that_cannot_run_on_is_given_up():
    table = """
        # A task that ended meanwhile gets its slot back only if it succeeded and is up to date.
        task=returned,complete web=job                    | task RUNNING (has succeeded *)
        task=returned,complete,old web=restart-on-failure | task SHUTDOWN
        task=returned,failed                              | task SHUTDOWN
        task=presumed-lost,failed n1=down                 | task SHUTDOWN

        # Stopping the service gives up the task without waiting for its node.
        task=returned web=stopped n1=down | task SHUTDOWN (the service was stopped*)

        # A task that may no longer use its node stops, unless it can run on until it is moved to another node.
        task=returned,needs-n2      | task SHUTDOWN (* does not take the task any longer)
        task=returned n1=drained    | task SHUTDOWN (* does not take the task any longer)
        task=returned n1=drained n2 | task RUNNING (runs on until it can be moved*)

        # With stop-first, a task on a drained node resumes only if its replacement has no node yet.
        task=returned n1=drained n2 task2=pending        | task RUNNING (*), task2 REMOVE (*)
        task=returned n1=drained n2 task2=on-n2,starting | task SHUTDOWN (*)

        # With start-first, a task on a drained node resumes unless its replacement already runs.
        task=returned n1=drained n2 task2=on-n2,starting web=start-first | task RUNNING (*), task2 SHUTDOWN (*)
        task=returned n1=drained n2 task2=on-n2 web=start-first          | task SHUTDOWN (*)
    """
    check(table, Situation.writes)
