"""Nodes that leave, join and change their role. faults.py explains how a fault is written."""

from flota.v1.objects_pb2 import ManagerStatus


def rejoin(storm, while_outside=lambda node: None):
    """A worker is drained, leaves the swarm, and joins it again as a new node."""
    node = storm.random.choice(storm.others(storm.managers))
    with storm.event(f"{node} leaves the swarm and joins it again", drained=(node,)):
        storm.flota("node", "update", "--availability", "drain", node)
        if not storm.wait(lambda: not storm.swarm.containers(node), f"{node} is drained", step=1.0):
            storm.flota("node", "update", "--availability", "active", node)
            return
        with storm.fault(f"{node} is in no swarm", [node]):
            storm.flota("swarm", "leave", on=node)
            storm.flota("node", "rm", node)
            while_outside(node)
            token = storm.flota("swarm", "join-token", "--quiet", "worker").strip()
            storm.flota("swarm", "join", "--token", token, storm.lab.nodes[storm.manager()].address, on=node)
            storm.wait_until_serving(node)


def promote_and_demote(storm):
    """Promote a worker and demote it again. Tasks that are constrained to workers move off the node."""
    node = storm.random.choice(storm.others(storm.managers))
    with storm.event(f"{node} is promoted and demoted", drained=(node,)):
        _set_role(storm, node, "promote")
        _set_role(storm, node, "demote")


def demote_leader(storm):
    node = storm.leader()
    with storm.event(f"the leader {node} is demoted and promoted", drained=(node,), away=(node,)):
        _set_role(storm, node, "demote")
        _set_role(storm, node, "promote")


def _set_role(storm, node, command):
    def has_role():
        status = storm.swarm.nodes(storm.manager(), limit=2)[node].manager_status
        return (
            status.reachability == ManagerStatus.REACHABILITY_REACHABLE
            if command == "promote"
            else not status.ByteSize()
        )

    storm.flota("node", command, node)
    storm.wait(has_role, f"{node} is {command}d", step=1.0)
    storm.wait_until_back([node])


FAULTS = (rejoin, promote_and_demote, demote_leader)
