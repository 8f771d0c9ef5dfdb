"""Which ports a new task waits for before it counts as running, as tables of situations."""

from tests.unit.manager.orchestrator.situations import check


def awaits(ports) -> str:
    return f"awaits {', '.join(map(str, ports)) or 'no port'}"


def test_only_a_server_awaits_ports():
    table = """
        # A replacement awaits the ports of its predecessor, except in a job.
        task=failed,listens-on-80         | awaits 80
        task=failed,listens-on-80 web=job | awaits no port
    """
    check(table, lambda case: awaits(case.created_task().awaited_ports))


def test_a_version_that_ended_early_awaits_the_ports_that_are_in_use():
    table = """
        # A new task awaits only the ports that the running replicas of all versions have in common.
        task=listens-on-9100,slot2 task2=old,listens-on-80,listens-on-9100 web=2-replicas | awaits 9100

        # A stopped task shows that the new version does without port 80 only if it ran for 60s. Until then it might
        # have opened it.
        task=stopped,listens-on-9100,ran-for-50s task2=old,listens-on-80,listens-on-9100 | awaits 80, 9100
        task=stopped,listens-on-9100,ran-for-60s task2=old,listens-on-80,listens-on-9100 | awaits 9100
        task=stopped,listens-on-9100,ran-for-90s task2=old,listens-on-80,listens-on-9100 | awaits 9100

        # A shorter run shows the new version's ports if the task exited with status 0, or had opened a published port.
        task=told-to-stop,complete,listens-on-9100 task2=old,listens-on-80,listens-on-9100               | awaits 9100
        task=stopped,publishes-80,listens-on-80 task2=old,listens-on-80,listens-on-9100 web=publishes-80 | awaits 80

        # A stopping task shows that replicas need no port if it ran for 60s before it was told to stop. One that is
        # presumed lost shows nothing.
        task=told-to-stop-after-60s task2=listens-on-80,slot2 web=2-replicas                      | awaits no port
        task=told-to-stop-after-59s task2=listens-on-80,slot2 web=2-replicas                      | awaits 80
        task=presumed-lost,on-n2,changed-10s-ago n2=down task2=listens-on-80,slot2 web=2-replicas | awaits 80

        # A lost task shows that port 80 is not needed only after 1200s, because its end is recorded as late as the next
        # boot.
        task=told-to-stop,lost,ran-for-50s task2=listens-on-80,slot2 web=2-replicas                | awaits 80
        task=told-to-stop,lost,listens-on-9100,ran-for-90s task2=old,listens-on-80,listens-on-9100 | awaits 80, 9100
        task=told-to-stop,lost,ran-for-1200s task2=listens-on-80,slot2 web=2-replicas              | awaits no port
        task=told-to-stop,lost,ran-for-8100s task2=listens-on-80,slot2 web=2-replicas              | awaits no port

        # A lost task that passed the monitor time without any port was passive, so no port is awaited. One with a port
        # may have been about to open more.
        task=told-to-stop,lost,proven task2=listens-on-80,slot2 web=2-replicas                 | awaits no port
        task=told-to-stop,lost,proven,listens-on-9100 task2=listens-on-80,slot2 web=2-replicas | awaits 80

        # A task of a version that no longer runs says nothing about the ports.
        task=stopped,old,ran-for-90s task2=listens-on-80,slot2 web=2-replicas | awaits 80
    """
    check(table, lambda case: awaits(case.created_task().awaited_ports))


def test_the_ports_of_a_service_are_those_of_its_current_replicas():
    table = """
        # A running replica shows its ports even if it has not opened an unpublished port that 0.5.0 told it to listen
        # on.
        web=2-replicas task=listens-on-80,must-listen,awaits-9100 | awaits 80

        # A task that is stopping after a short run, never ran or is unreachable does not narrow the ports of a running
        # replica.
        web=2-replicas task=listens-on-80,listens-on-9100 task2=listens-on-9100,told-to-stop | awaits 80, 9100
        web=2-replicas task=listens-on-80 task2=listens-on-9100,starting,slot2,told-to-stop  | awaits 80
        web=2-replicas,never-lost task=listens-on-80,listens-on-9100 task2=listens-on-9100,on-n2 n2=down
            | awaits 80, 9100

        # If no replica runs, the last one that started decides, even if it started without any port.
        task=old,listens-on-80,stopped task2=stopped,listen-timed-out,ran-for-90s | awaits no port
    """
    check(table, lambda case: awaits(case.created_task().awaited_ports))


def test_the_predecessors_ports_are_those_that_all_replicas_or_else_the_last_one_had():
    table = """
        # They are the ports that the replicas have in common, or else those of the newest replica.
        web=3-replicas task=listens-on-80 task2=slot2,listens-on-80,listens-on-9100 | awaits 80
        web=3-replicas task=listens-on-80 task2=slot2,listens-on-9100               | awaits 9100

        # There are none if a replica runs without any.
        web=3-replicas task2=slot2,listens-on-80 | awaits no port
    """
    check(table, lambda case: awaits(case.created_task().predecessor_ports))


def test_only_a_served_port_gets_the_longer_of_the_explicit_deadlines():
    table = """
        # A task gets the longer of the update's and the rollback's deadline to open a published port, and no extra time
        # for other ports.
        web=publishes-80,deadline-10s,rollback-deadline-20s task=old,listens-on-80 | 20s to listen
        web=publishes-80,deadline-10s task=old,listens-on-9100                     | 0s to listen
    """
    check(table, lambda case: f"{case.created_task().listen_deadline}s to listen")
