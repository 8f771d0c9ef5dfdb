"""What a service lacks after a change that has no rollout of its own, such as a drain."""

from flota.specs.rollout.shortfalls import shortfall_of
from flota.v1.rollouts_pb2 import Rollout
from tests.unit.manager.orchestrator.situations import Situation, check


def shortfall(case: Situation) -> str:
    result = shortfall_of(case.web, case.tasks, case.nodes, lambda _: True)
    return f"{Rollout.Phase.Name(result.phase).removeprefix('PHASE_')} {result.message}" if result else ""


def test_what_a_service_lacks():
    table = """
        # A service lacks nothing if each slot has a ready task of any version, or one that has done its work.
        task=old                     | nothing
        task=complete web=no-restart | nothing

        # Missing tasks are expected to come, unless a release command holds back all of them.
        task=none                   | PROGRESSING service web has no ready task
        web=2-replicas              | PROGRESSING service web has 1 of 2 tasks
        task=none web=release-stage | FAILED *

        # An error blocks a task that has yet to start. That of a starting task does not, unless its served ports stay
        # closed.
        task=preparing,error-denied                  | BLOCKED *
        task=starting,error-slow                     | PROGRESSING * is starting: slow
        task=waits-for-ports,ports-closed,error-deaf | BLOCKED * (* --wait-for-ports none web)

        # A slot is blocked after a short run, by a failing health check, or by an unreachable node.
        task=starting,after-1-short-runs | BLOCKED *
        task=unready,old                 | BLOCKED *
        n1=down                          | BLOCKED *

        # A slot has failed if its task was not replaced, or is in a crash loop.
        task=failed,told-to-stop    | FAILED * is failed
        task=starting,crash-looping | FAILED *

        # The message adds the slot's last failure, unless the new task has an obstacle of its own.
        task=failed,told-to-stop task2=starting      | PROGRESSING *; the last one failed: *
        task=failed,told-to-stop task2=unschedulable | BLOCKED * has no node: full
    """
    check(table, shortfall)
