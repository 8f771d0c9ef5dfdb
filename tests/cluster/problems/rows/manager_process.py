"""Rows for the conditions that a manager process reports through its node."""

from tests.cluster.problems.frame import row


@row("node-component-failing", "conditions", "m1", "saving the manager's snapshot", stage=1, shows="cannot be saved")
def snapshots_are_read_only(scene):
    m1 = scene.nodes["m1"]
    snapshots = str(m1.disk / "flota/raft/snapshots")
    m1.exec(["mount", "--bind", "-o", "ro", snapshots, snapshots])
    scene.flota("swarm", "update", "--snapshot-interval", "1")
    scene.flota("node", "update", "--label-add", "snapshot=due", "m1")
    yield
    scene.flota("swarm", "update", "--snapshot-interval", "10000")
    m1.exec(["umount", snapshots])
    scene.flota("node", "update", "--label-rm", "snapshot", "m1")


@row("manager-hung", "conditions", "m1", "the manager was restarted", stage=8, shows="most recent call first")
def hang_timer_expires(scene):
    """tests/cluster/manager/test_hangs.py has real hangs."""
    m1 = scene.nodes["m1"]
    m1.exec(["sh", "-c", 'kill -s PROF "$(cut -d " " -f 1 /run/flota/manager.pid)"'])
    yield
