"""Which moves the rebalancer starts, as tables of situations."""

import asyncio
from random import Random
from types import SimpleNamespace

from flota.manager.orchestrator.rebalance.after_reboot import has_tasks_to_return, requests_after_reboot
from flota.manager.orchestrator.rebalance.loop import Rebalancer
from tests.unit.manager.orchestrator.situations import Situation, check


def rebalancer(case: Situation) -> Rebalancer:
    return Rebalancer(case.tables, SimpleNamespace(now=lambda: case.world.now), Random(0))


def moves(case: Situation) -> str:
    loop = rebalancer(case)
    groups = asyncio.run(loop._moves(loop._due()))
    return "; ".join(obj.decisions[-1].text for group in groups for obj in (*group.create, *group.update))


def next_poll(case: Situation) -> str:
    """Return what is due right after a poll, and when the loop looks again."""
    loop = rebalancer(case)
    loop._due()
    return f"{len(loop._due())} {loop._alarm}"


def test_tasks_move_to_even_out_their_spread():
    table = """
        n2 web=2-replicas task2=slot2                                           |
        n2 web=2-replicas,rebalance-requested task2=slot2 | * task2 to n2, as 2 of its tasks are on n1, 0 on n2
        n2 web=2-replicas,rebalances-always task2=slot2                                    | * task2 to n2, *
        n2 web=2-replicas task2=slot2 cluster=spec.rebalance:REBALANCE_POLICY_ALWAYS | * task2 to n2, *
        n2 web=2-replicas,rebalances-always task2=slot2 cluster=spec.rebalance:REBALANCE_POLICY_OFF | * task2 to n2, *
        n2 web=2-replicas task2=slot2 cluster=none                              |
        n2 web=2-replicas,rebalance-requested task2=slot2,starting                            |
        n2 web=2-replicas,rebalance-requested task2=slot2,just-started                               | * task2 to n2, *
        n2 web=2-replicas,rebalance-requested task2=slot2,just-started,moved                         |
        n2 web=2-replicas,rebalance-requested,update-delay-200s task2=slot2,moved |
        n2 web=2-replicas,rebalance-requested,update-delay-200s task2=slot2       | * task2 to n2, *
        n2 web=2-replicas,rebalance-requested task2=slot2,on-n2                                  | rebalanced: *
        n2 web=2-replicas,rebalances-always task2=slot2,on-n2                                 |
        n2 web=2-replicas,rebalance-requested task2=slot2 n1=paused                           | rebalanced: *
        n2 web=2-replicas,rebalance-requested,volume-per-slot task2=slot2                         | rebalanced: *
        n1=has-8-cpus n2=has-8-cpus web=2-replicas,rebalance-requested,reserves-cpu task2=slot2
            cluster=spec.strategy:PLACEMENT_STRATEGY_BINPACK | rebalanced: *
        n2=flapping web=2-replicas,rebalance-requested task2=slot2                            | rebalanced: *
        n2 web=2-replicas,rebalance-requested task2=slot2 db=rebalance-requested db-task
            | * task2 to n2, as 2 of its tasks are on n1, 0 on n2
        n2 web=rebalance-requested db=rebalance-requested db-task=moved,starting                     |
        n2=rebooted web=2-replicas task2=slot2                                  | * task2 to n2, *
        n2=rebooted,reboot.restores_spread:false web=2-replicas task2=slot2     |
        n2=rebooted,reboot.phase:PHASE_QUEUED web=2-replicas task2=slot2        |
        n2 n1=rebooted web=2-replicas task2=slot2                               |
        n2 web=2-replicas,rebalance-requested task2=slot2 db=2-replicas,rebalance-requested db-task db-task2=slot2,on-n2
            | rebalance: moves task2 to n2, as 2 of its tasks are on n1, 0 on n2
        n2 web=2-replicas,rebalance-requested,update-delay-100s task2=slot2,moved    | * task2 to n2, *
    """
    check(table, moves)


def test_a_task_follows_a_service_that_is_at_rest():
    table = """
        n2 web=beside-db task=keeps-affinities db db-task=on-n2                      | * task to n2, as it must run *
        n2 web=beside-db task=keeps-affinities db=global db-task=on-n2               | * task to n2, *
        n2 web=beside-db task=keeps-affinities db=updating db-task=on-n2             |
        n2 web=beside-db task=keeps-affinities db db-task=on-n2 n1=paused            |
        n2=paused web=beside-db task=keeps-affinities db db-task=on-n2               |
        n2 web=beside-db db db-task=on-n2                                   |
        n2 web=beside-db task=keeps-affinities db db-task                         |
        n2 n1=has-data home=of-web web=beside-db,volume task=keeps-affinities db db-task=on-n2,formerly-on-n1
            | * db-task to *
    """
    check(table, moves)


def test_policies_and_affinities_are_checked_periodically():
    table = """
        web                                         | 0 inf
        web=rebalance-requested                                   | 1 inf
        web=rebalances-always                                  | 0 1005.0
        n2 web=beside-db task=keeps-affinities db db-task=on-n2 | 0 1005.0
    """
    check(table, next_poll)


def test_a_new_node_starts_a_rebalance_by_policy():
    table = """
        web                                               | 0
        web=spec.rebalance:REBALANCE_POLICY_ON_JOIN       | 1
        web=spec.rebalance:REBALANCE_POLICY_ON_JOIN,rebalance-requested | 0
    """
    check(table, lambda case: len(rebalancer(case)._due_requests()))


def test_a_reboot_waits_for_the_tasks_that_return():
    table = """
        n2=rebooted web=2-replicas task2=slot2    | True
        n2=rebooted web=2-replicas task2=slot2,on-n2 | False
        n2=rebooted task2=prepared-move,on-n2          | True
    """
    check(table, lambda case: asyncio.run(has_tasks_to_return(case.n2, case.tables, 1000)))


def test_only_the_last_reboot_evens_out_the_load():
    table = """
        n2=rebooted                                           | LOAD
        n2=rebooted n1=reboot.phase:PHASE_QUEUED              | SPREAD
        n2=rebooted n1=reboot.phase:PHASE_QUEUED web=needs-n2 | LOAD
    """
    check(table, lambda case: requests_after_reboot(case.n2, case.tables)[0].goal.name)


def test_a_batch_of_moves_follows_the_parallelism():
    def batch(case):
        for slot in range(2, 7):
            case.tables.task(slot)
        case.web.spec.replicated.replicas = 6
        return moves(case).count("rebalance:")

    table = """
        n2 web=rebalance-requested                           | 1
        n2 web=rebalance-requested,parallelism-2 | 2
        n2 web=rebalance-requested,start-first               | 3
    """
    check(table, batch)


def test_loads_are_compared_only_between_moves():
    table = """
        n1=has-8-cpus n2=has-8-cpus web=rebalance-requested,start-first,reserves-cpu
            db=rebalance-requested,reserves-cpu db-task=starting | * task to n2, as the load *
        n1=has-8-cpus n2=has-8-cpus web=rebalance-requested,start-first,reserves-cpu
            db=rebalance-requested,reserves-cpu db-task=starting,moved |
    """
    check(table, moves)


def test_a_plan_is_dropped_if_its_service_changes_meanwhile():
    async def started(case, after):
        loop = rebalancer(case)
        asyncio.get_running_loop().call_soon(case.tables.services.put, after.web)
        asyncio.get_running_loop().call_soon(case.tables.tasks.put, after.task)
        return len(await loop._moves(loop._due()))

    table = """
        n2 web=2-replicas,rebalance-requested task2=slot2 -> web=2-replicas,rebalance-requested                | 1
        n2 web=2-replicas,rebalance-requested task2=slot2 -> web=3-replicas,rebalance-requested              | 0
        n2 web=2-replicas,rebalance-requested task2=slot2 -> web=2-replicas,rebalance-requested task=unready | 0
    """
    check(table, lambda *cases: asyncio.run(started(*cases)))
