"""The tasks of `flota run`, as tables of situations."""

from flota.manager.orchestrator.modes import one_offs
from tests.unit.manager.orchestrator.situations import Situation, check


def test_a_one_off_task_ends_only_with_its_program_or_its_node():
    table = """
        # A one-off task runs until its program ends, even if its service has no replicas.
        web=0-replicas task=one-off          | nothing
        web=0-replicas task=one-off,complete | task SHUTDOWN (it has ended)

        # A one-off task waits at most 60s for a node.
        web=0-replicas task=one-off,pending,just-started | nothing
        web=0-replicas task=one-off,pending              | task SHUTDOWN (it got no node within 60 s)

        # A one-off task is given up if its node is removed or drained, but not if the node is only unreachable.
        web=0-replicas task=one-off n1=down         | nothing
        web=0-replicas task=one-off n1=none         | task SHUTDOWN (its node was lost)
        web=0-replicas task=one-off n1=down,drained | task SHUTDOWN (its node was lost)
        web=0-replicas task=one-off n1=drained      | task SHUTDOWN (its node is drained)
    """
    check(table, Situation.writes)


def test_a_one_off_task_keeps_its_volume_until_it_ends():
    table = """
        # A service waits for a one-off task only while that task has the sole use of a volume.
        task=one-off                              | nothing
        task=one-off,sole-user-of-volume          | the end of task web.run-1, which has volume data
        task=one-off,sole-user-of-volume,complete | nothing
    """
    check(table, lambda case: one_offs.waits_for(case.tasks))
