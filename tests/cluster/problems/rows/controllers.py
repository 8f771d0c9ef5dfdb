"""A controller of the leader that keeps raising."""

from tests.cluster.manager.faults import LoopFaults
from tests.cluster.problems.frame import row


@row("controller-failing", "controllers", "backups", "'backups' keeps failing: KeyError")
def failing(scene):
    faults = LoopFaults(scene.folder)
    faults.begin("m1", "backups")
    yield
    # The printed command only shows the traceback: no command repairs a defect.
    faults.end("m1", "backups")
