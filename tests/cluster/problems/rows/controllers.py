"""Rows for defects in flota. The printed command shows the traceback, and no command repairs a defect."""

from tests.cluster.manager.faults import LoopFaults
from tests.cluster.problems.frame import row


@row("controller-failing", "controllers", "backups", "'backups' keeps failing: KeyError", shows="KeyError.*frames")
def failing(scene):
    faults = LoopFaults(scene.folder)
    faults.begin("m1", "backups")
    yield
    faults.end("m1", "backups")


@row("check-failed", "controllers", "swarm", "injected_rule has failed", shows="ZeroDivisionError.*frames")
def rule_raises(scene):
    scene.fault("m1", "rule-raises").touch()
    yield
    scene.fault("m1", "rule-raises").unlink()
