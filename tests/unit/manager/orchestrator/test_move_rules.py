"""Which tasks move to another node, as tables of situations."""

from flota.manager.orchestrator.rollout import results
from flota.manager.orchestrator.supervision import relocation_policy
from tests.unit.manager.orchestrator.situations import Situation, check


def test_a_task_runs_on_only_if_it_can_be_moved():
    def result(case: Situation) -> str:
        return "moves" if relocation_policy.is_moved(case.web, case.task, case.tables) else "does not move"

    table = """
        # A task moves if its node is drained or it is evicted. It keeps running until the move replaces it.
        n2              | does not move
        n2 n1=drained   | moves
        n2 task=evicted | moves

        # Only a running task on a live node moves. The restart rules replace any other task.
        n2 task=evicted n1=left     | does not move
        n2 task=evicted n1=none     | does not move
        n2 n1=drained task=starting | does not move

        # A task does not move if its service would not replace it on another node.
        n2 n1=drained web=global     | does not move
        n2 n1=drained web=no-restart | does not move

        # A stop-first task moves only if another node suits it. A start-first task waits for such a node.
        n1=drained                  | does not move
        n2 n1=drained web=needs-n1  | does not move
        n2 n1=drained web=needs-arm | does not move
        n1=drained web=start-first  | moves

        # A node is no target if it already has as many replicas of this service as it may.
        n2 n1=drained web=one-per-node                        | moves
        n2 n1=drained web=one-per-node task2=on-n2,slot2      | does not move
        n2 n1=drained web=avoids-web task2=on-n2,slot2        | does not move
        n2 n1=drained web=one-per-node db db-task=on-n2,slot2 | moves

        # A node that is unreachable or rebooting counts as a target, but not one that is paused or has left.
        n1=drained n2=down             | moves
        n1=drained n2=rebooting        | moves
        n1=drained n2=paused           | does not move
        n1=drained n2=left             | does not move
        n1=drained n2=rebooting,paused | does not move

        # The task's own node is no target, although it will return from its reboot.
        n1=rebooting task=evicted | does not move

        # From a machine that is shutting down, only a start-first task moves, and only if another node is up.
        n2 n1=shutting-down                      | does not move
        n2 n1=shutting-down web=start-first      | moves
        n2=down n1=shutting-down web=start-first | does not move

        # While its node's daemon restarts, a task cannot be stopped first, so only a start-first task moves.
        n2 n1=restarting task=evicted                 | does not move
        n2 n1=restarting task=evicted web=start-first | moves

        # Before a reboot, a task moves if there is another node and its own node is reachable.
        n2 n1=rebooting            | moves
        n1=rebooting               | does not move
        n2 n1=rebooting,restarting | does not move

        # A reboot moves no task that is never restarted, is a canary, or must stay beside another service.
        n2 n1=rebooting web=no-restart | does not move
        n2 n1=rebooting task=canary    | does not move
        n2 n1=rebooting web=beside-db  | does not move

        # A reboot moves a task only to a node that has its bind sources.
        n2 n1=rebooting task=bind-sources-on-n1 | does not move
        n2 n1=rebooting task=bind-sources-on-n2 | moves

        # A task that is tied to a volume on its node does not move by itself to a node that lacks the volume.
        n2 n1=drained,has-data web=volume home=of-web           | does not move
        n2 n1=drained,has-data web=reads-pinned-volume          | does not move
        n2=has-data n1=drained,has-data web=reads-pinned-volume | moves
        n2 n1=drained web=reads-pinned-volume                   | moves
    """
    check(table, result)


def test_a_task_leaves_with_its_volume_if_another_node_suits_it():
    def result(case: Situation) -> str:
        return (
            "awaits the volume's move"
            if relocation_policy.leaves_with_its_volume(case.task, case.tables)
            else "does not wait"
        )

    table = """
        # A drained writer runs on until its volume moves, if another node suits it or the move has begun.
        web=volume home=of-web n2 n1=has-data,drained     | awaits the volume's move
        web=volume home=of-web n1=has-data,drained        | does not wait
        web=volume home=of-web,moving n1=has-data,drained | awaits the volume's move

        # On a node that is not drained, as in an eviction, the volume moves for a writer but not for a reader.
        web=volume home=of-web n2 n1=has-data            | awaits the volume's move
        web=read-only-volume home n2 n1=has-data         | does not wait
        web=read-only-volume home n2 n1=has-data,drained | awaits the volume's move

        # No volume moves from a node that is down or shutting down.
        web=volume home=of-web n2 n1=has-data,down          | does not wait
        web=volume home=of-web n2 n1=has-data,shutting-down | does not wait

        # A job's task does not wait for the volume, nor does a task on another node than the volume.
        web=volume,job home=of-web n2 n1=has-data,drained | does not wait
        web=volume home=of-web n2 n1=has-data task=on-n2  | does not wait
    """
    check(table, result)


def test_a_task_awaits_a_volume_that_moves():
    table = """
        # A rollout counts a task as waiting for its volume only while the volume moves.
        web=volume n1=has-data home=of-web        | does not wait
        web=volume n1=has-data home=of-web,moving | waits
    """
    check(table, lambda case: "waits" if results.awaits_volume(case.tables, case.task) else "does not wait")


def test_a_service_with_a_leaving_task_depends_on_the_other_nodes():
    table = """
        # A drain, a reboot or an eviction makes a task leave its node, but a pause does not.
        n1=drained   | leaving
        n1=rebooting | leaving
        task=evicted | leaving
        n1=paused    | not leaving

        # A task that has stopped, or whose node is down, has nothing left to move.
        n1=down                 | not leaving
        n1=drained task=stopped | not leaving
    """
    check(table, lambda case: "leaving" if relocation_policy.has_leaving_task("web", case.tables) else "not leaving")
