"""Which moves the rebalancer starts, as tables of situations."""

import asyncio
import math
from random import Random
from types import SimpleNamespace

from flota.manager.orchestrator.moves.rebalance import movable
from flota.manager.orchestrator.moves.rebalance.after_reboot import has_tasks_to_return, requests_after_reboot
from flota.manager.orchestrator.moves.rebalance.loop import Rebalancer
from flota.manager.orchestrator.moves.rebalance.tied_followers import requests_to_return
from tests.unit.manager.orchestrator.situations import Situation, check
from tests.unit.manager.orchestrator.traits import NOW, time_in_words


def rebalancer(case: Situation) -> Rebalancer:
    return Rebalancer(case.tables, SimpleNamespace(now=lambda: case.world.now), Random(0))


def moves(case: Situation) -> str:
    loop = rebalancer(case)
    groups = asyncio.run(loop._moves(loop._due()))
    return "; ".join(obj.decisions[-1].text for group in groups for obj in (*group.create, *group.update))


def next_poll(case: Situation) -> str:
    """Return what is due right after a poll, and when the loop checks again."""
    loop = rebalancer(case)
    loop._due()
    due = " and ".join(request.service.id for request in loop._due()) or "nothing"
    timer = "no timer" if loop._alarm == math.inf else f"next check {time_in_words(loop._alarm)}"
    return f"{due} is due, {timer}"


def test_tasks_move_to_even_out_their_spread():
    table = """
        # An uneven service is rebalanced only on request or by a policy.
        n2 web=2-replicas task2=slot2                     | nothing
        n2 web=2-replicas task2=slot2 cluster=none        | nothing
        n2 web=2-replicas,rebalance-requested task2=slot2 | * task2 to n2, as 2 of its tasks are on n1, 0 on n2
        n2 web=2-replicas,rebalances-always task2=slot2   | * task2 to n2, *

        # The cluster's policy applies to a service that has none of its own.
        n2 web=2-replicas task2=slot2 cluster=rebalances-always               | * task2 to n2, *
        n2 web=2-replicas,rebalances-always task2=slot2 cluster=rebalance-off | * task2 to n2, *

        # A move waits until all replicas run, and until an earlier move has passed the monitor time.
        n2 web=2-replicas,rebalance-requested task2=slot2,starting           | nothing
        n2 web=2-replicas,rebalance-requested task2=slot2,just-started       | * task2 to n2, *
        n2 web=2-replicas,rebalance-requested task2=slot2,just-started,moved | nothing

        # A move waits for the update delay after an earlier move, here 100s ago, but not after an ordinary start.
        n2 web=2-replicas,rebalance-requested,update-delay-200s task2=slot2,moved | nothing
        n2 web=2-replicas,rebalance-requested,update-delay-100s task2=slot2,moved | * task2 to n2, *
        n2 web=2-replicas,rebalance-requested,update-delay-200s task2=slot2       | * task2 to n2, *

        # An even spread ends a request. A policy has no request to end.
        n2 web=2-replicas,rebalance-requested task2=slot2,on-n2 | rebalanced: nothing is left to move
        n2 web=2-replicas,rebalances-always task2=slot2,on-n2   | nothing

        # No task moves from a paused node, away from its volume, to a flapping node, or against binpacking.
        n2 web=2-replicas,rebalance-requested task2=slot2 n1=paused       | rebalanced: nothing is left to move
        n2 web=2-replicas,rebalance-requested,volume-per-slot task2=slot2 | rebalanced: nothing is left to move
        n2=flapping web=2-replicas,rebalance-requested task2=slot2        | rebalanced: nothing is left to move
        n1=has-8-cpus n2=has-8-cpus web=2-replicas,rebalance-requested,reserves-cpu task2=slot2 cluster=binpack
            | rebalanced: nothing is left to move

        # A service with nothing to move keeps its request while another service moves.
        n2 web=2-replicas,rebalance-requested task2=slot2 db=rebalance-requested db-task
            | * task2 to n2, as 2 of its tasks are on n1, 0 on n2
        n2 web=2-replicas,rebalance-requested task2=slot2 db=2-replicas,rebalance-requested db-task db-task2=slot2,on-n2
            | rebalance: moves task2 to n2, as 2 of its tasks are on n1, 0 on n2
        n2 web=rebalance-requested db=rebalance-requested db-task=moved,starting | nothing

        # Tasks move without a request only to a node that is back from its reboot and asks for them.
        n2=rebooted web=2-replicas task2=slot2                     | * task2 to n2, *
        n2=rebooted,wants-no-tasks-back web=2-replicas task2=slot2 | nothing
        n2=rebooted,reboot-queued web=2-replicas task2=slot2       | nothing
        n2 n1=rebooted web=2-replicas task2=slot2                  | nothing
    """
    check(table, moves)


def test_a_task_follows_a_service_that_is_at_rest():
    table = """
        # A task that keeps its affinities moves to the node of the service that it must run beside.
        n2 web=beside-db task=keeps-affinities db db-task=on-n2 | * task to n2, as it must run *
        n2 web=beside-db task=keeps-affinities db db-task       | nothing
        n2 web=beside-db db db-task=on-n2                       | nothing

        # The task follows a global service too, but not a replicated one that is being updated.
        n2 web=beside-db task=keeps-affinities db=global db-task=on-n2   | * task to n2, *
        n2 web=beside-db task=keeps-affinities db=updating db-task=on-n2 | nothing

        # The task does not move from or to a paused node.
        n2 web=beside-db task=keeps-affinities db db-task=on-n2 n1=paused | nothing
        n2=paused web=beside-db task=keeps-affinities db db-task=on-n2    | nothing

        # If a volume ties the task to its node, the other service returns to it instead.
        n2 n1=has-data home=of-web web=beside-db,volume task=keeps-affinities db db-task=on-n2,formerly-on-n1
            | * db-task to *
    """
    check(table, moves)


def services_to_return(case: Situation) -> str:
    return ", ".join(f"{request.service.id} returns" for request in requests_to_return(case.tables))


def test_a_followed_service_returns_to_the_data_of_its_follower():
    table = """
        # db returns to the node of its follower's volume only if it ran there before and no longer does.
        web=volume,beside-db home=of-web n1=has-data task=keeps-affinities db db-task=stopped       | db returns
        web=volume,beside-db home=of-web n1=has-data task=keeps-affinities db db-task               | nothing
        web=volume,beside-db home=of-web n1=has-data task=keeps-affinities db db-task=stopped,on-n2 | nothing
        web=volume,beside-db home=of-web n1=has-data task=keeps-affinities                          | nothing

        # Only a wanted replica that keeps its affinities calls db back.
        web=volume,beside-db home=of-web n1=has-data db db-task=stopped                               | nothing
        web=volume,beside-db home=of-web n1=has-data task=keeps-affinities,stopped db db-task=stopped | nothing
        web=volume,beside-db home=of-web n1=has-data task=keeps-affinities,canary db db-task=stopped  | nothing

        # A follower does not call db back unless a volume ties it to the node that it is on.
        web=volume,beside-db home=of-web n1=has-data task=keeps-affinities,on-n2 n2 db db-task=stopped | nothing
        web=beside-db task=keeps-affinities db db-task=stopped                                         | nothing

        # An anti-affinity, or an affinity of a service to itself, calls nothing back.
        web=volume,avoids-db home=of-web n1=has-data task=keeps-affinities db db-task=stopped     | nothing
        web=volume,beside-web home=of-web n1=has-data task=keeps-affinities,unschedulable-from-n1 | nothing
    """
    check(table, services_to_return)


def test_a_rebalance_touches_only_a_service_at_rest():
    table = """
        # The replicas may move only if they all have the same constraints.
        task2=slot2          | task may move, task2 may move
        task2=slot2,needs-n1 | nothing

        # No task may move unless each slot has exactly one task, which is ready on a reachable node.
        task2              | nothing
        task2=told-to-stop | nothing
        task=starting      | nothing
        n1=none            | nothing
        n1=restarting      | nothing

        # A global or stopped service is not rebalanced.
        web=global  | nothing
        web=stopped | nothing

        # An unfinished update prevents a rebalance, unless the update has failed.
        web=updating      | nothing
        web=update-paused | nothing
        web=release-stage | nothing
        web=update-failed | task may move
    """
    check(table, lambda case: ", ".join(f"{task.id} may move" for task in movable.settled_tasks(case.web, case.tables)))


def test_data_and_addresses_tie_a_task_to_its_node():
    table = """
        # A written or pinned volume ties a task to its node, and so does a fixed address. A tmpfs does not.
        web=volume         | tied
        task=pinned-mount  | tied
        task=fixed-address | tied
        web=tmpfs          | free
    """
    check(table, lambda case: "tied" if movable.is_tied(case.task, case.tables) else "free")


def test_only_a_volume_of_its_slot_moves_a_replica_alone():
    table = """
        # A rebalance suggests a volume for `volume move` only if the volume belongs to a single slot.
        web=volume-per-slot,2-replicas n1=has-volume-of-slot1 home=of-web,of-slot1 | data1
        web=volume n1=has-data home=of-web                                         | nothing
    """
    check(table, lambda case: movable.own_volume(case.task, case.tables))


def test_policies_and_affinities_are_checked_periodically():
    table = """
        # A request is due in every poll. The policy `always` and affinities are checked only every 5s.
        web                                                     | nothing is due, no timer
        web=rebalance-requested                                 | web is due, no timer
        web=rebalances-always                                   | nothing is due, next check in 5s
        n2 web=beside-db task=keeps-affinities db db-task=on-n2 | nothing is due, next check in 5s
    """
    check(table, next_poll)


def test_a_new_node_starts_a_rebalance_by_policy():
    table = """
        # A new node requests a rebalance of a service with the policy `on-join`, unless it has a request already.
        web                                        | nothing
        web=rebalances-on-join                     | request for web
        web=rebalances-on-join,rebalance-requested | nothing
    """
    check(table, lambda case: ", ".join(f"request for {group.owner}" for group in rebalancer(case)._due_requests()))


def test_a_reboot_waits_for_the_tasks_that_return():
    table = """
        # A reboot waits while a task has yet to move back to the node, or is moving.
        n2=rebooted web=2-replicas task2=slot2       | waits
        n2=rebooted task2=prepared-move,on-n2        | waits
        n2=rebooted web=2-replicas task2=slot2,on-n2 | goes on
    """
    check(table, lambda case: "waits" if asyncio.run(has_tasks_to_return(case.n2, case.tables, NOW)) else "goes on")


def test_only_the_last_reboot_evens_out_the_load():
    table = """
        # Tasks return to even out the load too, but only for the spread while another eligible node awaits its reboot.
        n2=rebooted                               | LOAD
        n2=rebooted n1=reboot-queued              | SPREAD
        n2=rebooted n1=reboot-queued web=needs-n2 | LOAD
    """
    check(table, lambda case: requests_after_reboot(case.n2, case.tables)[0].goal.name)


def first_batch_of_six_replicas(case: Situation) -> str:
    for slot in range(2, 7):
        case.tables.task(slot)
    case.web.spec.replicated.replicas = 6
    return f"{moves(case).count('rebalance:')} at once"


def test_a_batch_of_moves_follows_the_parallelism():
    table = """
        # Three of six replicas have to move, in batches of the update's parallelism.
        # The default is 1, and 0 is no limit.
        n2 web=rebalance-requested                           | 1 at once
        n2 web=rebalance-requested,parallelism-2             | 2 at once
        n2 web=rebalance-requested,start-first,parallelism-0 | 3 at once
    """
    check(table, first_batch_of_six_replicas)


def test_loads_are_compared_only_between_moves():
    table = """
        # A task moves to a less loaded node only while no other move is under way, as that would count on two nodes.
        n1=has-8-cpus n2=has-8-cpus web=rebalance-requested,start-first,reserves-cpu db=rebalance-requested,reserves-cpu
            db-task=starting
            | * task to n2, as the load *
        n1=has-8-cpus n2=has-8-cpus web=rebalance-requested,start-first,reserves-cpu db=rebalance-requested,reserves-cpu
            db-task=starting,moved
            | nothing
    """
    check(table, moves)


async def moves_despite_change(case: Situation, after: Situation) -> str:
    """Return the moves if `web` and `task` are replaced by those of `after` during the planning."""
    loop = rebalancer(case)
    asyncio.get_running_loop().call_soon(case.tables.services.put, after.web)
    asyncio.get_running_loop().call_soon(case.tables.tasks.put, after.task)
    groups = await loop._moves(loop._due())
    return ", ".join(f"move {group.create[0].replaces}" for group in groups)


def test_a_plan_is_dropped_if_its_service_changes_meanwhile():
    table = """
        # A planned move starts only if neither `web` nor `task` has changed during the planning.
        n2 web=2-replicas,rebalance-requested task2=slot2 -> web=2-replicas,rebalance-requested             | move task2
        n2 web=2-replicas,rebalance-requested task2=slot2 -> web=3-replicas,rebalance-requested              | nothing
        n2 web=2-replicas,rebalance-requested task2=slot2 -> web=2-replicas,rebalance-requested task=unready | nothing
    """
    check(table, lambda *cases: asyncio.run(moves_despite_change(*cases)))
