"""The phases of one node's reboot, and who may request one. tests/simulation covers whole reboot queues."""

from dataclasses import replace

import pytest

from flota.manager.controllers.reboots import steps
from flota.manager.controllers.reboots.steps import Action, Situation
from flota.manager.dispatcher.node_writer import StatusChange, _move
from flota.manager.findings.reboots import checks
from flota.manager.findings.reboots.checks import Facts
from flota.manager.raft.interface import MemberStatus
from flota.manager.reports.availability import is_flapping
from flota.manager.store import Store
from flota.rpc.auth.callers import Caller
from flota.rpc.auth.rights import RECORDED, check_call
from flota.rpc.contract import methods
from flota.rpc.errors import PermissionDenied
from flota.specs.nodes.reboots import phase_word
from flota.v1.auth_pb2 import Caller as Kind
from flota.v1.objects_pb2 import Node
from flota.v1.reboots_pb2 import MaintenancePlan, NodeReboot
from flota.v1.types_pb2 import NodeRole, NodeState
from flota.v1.users_pb2 import UserRole

READY, DOWN = NodeState.NODE_STATE_READY, NodeState.NODE_STATE_DOWN
SINCE, TIMEOUT = 1000, 100


class ManagerReboot:
    """Three managers. m1 is the leader, and m3 is being rebooted."""

    def __init__(self, phase, managers=3):
        self.tables = Store().trial()
        names = ["m1", "m2", "m3"][-managers:]
        self.members = {name: MemberStatus(1, name, "", True, name == "m1", True, match=50) for name in names}
        for name in names:
            self.node = Node(id=name, role=NodeRole.NODE_ROLE_MANAGER)
            self.node.spec.desired_role, self.node.status.state = self.node.role, READY
            description = self.node.description
            description.hostname, description.boot_id, description.can_reboot = name, "old", True
            self.tables.create(self.node)
        self.node.reboot.phase, self.node.reboot.boot_id = NodeReboot.Phase.Value(f"PHASE_{phase.upper()}"), "old"
        self.node.reboot.since.seconds, self.node.reboot.timeout.seconds = SINCE, TIMEOUT

    @property
    def facts(self):
        return Facts(list(self.members.values()))

    def member(self, name, **changes):
        self.members[name] = replace(self.members[name], **changes)

    def step(self, after=0, plan=None, leads_since=0):
        step = steps.decide(self.node, Situation(self.tables, self.facts, SINCE + after, leads_since, 50), plan)
        self.node.reboot.CopyFrom(step.entry)
        return phase_word(step.entry), step.entry.message, step.action


def test_a_reboot_goes_through_its_steps():
    scene = ManagerReboot("checking")
    assert scene.step(plan=MaintenancePlan()) == ("moving", "", Action.NOTHING)
    # The reboot command is sent only after the phase is stored.
    assert scene.step() == ("rebooting", "", Action.NOTHING)
    assert scene.step() == ("rebooting", "it has not shut down", Action.REBOOT)
    scene.node.status.state = DOWN
    assert scene.step() == ("rebooting", "it has not come back", Action.NOTHING)
    scene.node.status.state, scene.node.description.boot_id = READY, "new"
    scene.member("m3", match=49)
    assert scene.step()[0] == "returning"
    assert scene.step(10)[:2] == ("returning", "its manager has not caught up")
    scene.member("m3", match=50)
    assert [scene.step(after)[0] for after in (20, 24, 25)] == ["returning", "returning", "done"]


@pytest.mark.parametrize("boot_id", ["old", ""])
def test_a_daemon_that_returns_without_a_new_boot_id_has_not_rebooted(boot_id):
    scene = ManagerReboot("rebooting")
    scene.node.description.boot_id = boot_id
    assert scene.step(TIMEOUT) == ("failed", "after 1m40s, it has not shut down", Action.NOTHING)
    assert scene.step(10**6) == ("failed", "after 1m40s, it has not shut down", Action.NOTHING)


def test_a_node_that_is_lost_again_while_it_settles_is_not_done():
    scene = ManagerReboot("rebooting")
    scene.node.description.boot_id = "new"
    scene.step(), scene.step(1)
    scene.member("m3", reachable=False)
    assert scene.step(3)[1] == "its manager is not reachable"
    scene.member("m3", reachable=True)
    assert [scene.step(after)[0] for after in (7, 11, 12)] == ["returning", "returning", "done"]


@pytest.mark.parametrize("phase", ["moving", "rebooting"])
@pytest.mark.parametrize("fault", [{"reachable": False}, {"behind": 101}, "shutting down"])
def test_the_quorum_is_checked_again_before_the_reboot(phase, fault):
    scene = ManagerReboot(phase)
    if isinstance(fault, dict):
        scene.member("m2", **fault)
    else:
        scene.tables.nodes.get("m2").description.shutting_down = True
    why = "the quorum would be lost: without it 1 of 3 managers remain, and it takes 2"
    assert scene.step() == (phase, why, Action.NOTHING)
    assert scene.step(TIMEOUT)[0] == "failed"


@pytest.mark.parametrize("phase", ["moving", "rebooting"])
@pytest.mark.parametrize("name", ["m3", "m2"])
def test_a_manager_waits_for_apt_on_itself_and_on_other_managers(phase, name):
    scene = ManagerReboot(phase)
    for node in (scene.node, scene.tables.nodes.get(name)):
        node.description.installs_packages = node.id == name
    assert scene.step() == (phase, f"packages are being installed on {name}", Action.NOTHING)


@pytest.mark.parametrize("phase", ["moving", "rebooting"])
def test_the_leader_transfers_leadership_first(phase):
    scene = ManagerReboot(phase)
    scene.member("m1", leader=False), scene.member("m3", leader=True)
    assert scene.step() == (phase, "it is still the leader", Action.TRANSFER_LEADERSHIP)


def test_a_node_is_skipped_if_the_checking_phase_times_out_or_refuses():
    scene, plan = ManagerReboot("checking"), MaintenancePlan(waits=["job x is running there"])
    assert scene.step(TIMEOUT - 1, plan)[:2] == ("checking", "job x is running there")
    assert scene.step(TIMEOUT, plan)[0] == "skipped"
    assert ManagerReboot("checking").step(0, MaintenancePlan(refusal="no"))[:2] == ("skipped", "no")


def test_neither_a_new_leader_nor_a_clock_step_ends_a_wait_early():
    scene = ManagerReboot("rebooting")
    scene.node.status.state = DOWN
    assert scene.step(500, leads_since=SINCE + 490)[0] == "rebooting"
    scene.tables.waits_restart_at = SINCE + 10**5
    assert [scene.step(10**5 + after)[0] for after in (TIMEOUT - 1, TIMEOUT)] == ["rebooting", "failed"]


def test_a_reboot_waits_while_a_previously_rebooted_node_is_down_again():
    scene = ManagerReboot("checking")
    earlier = Node(id="w1")
    earlier.description.hostname, earlier.status.state, earlier.reboot.phase = "w1", DOWN, NodeReboot.PHASE_DONE
    scene.tables.create(earlier)
    assert list(checks.waits(scene.node, scene.tables, scene.facts, 0.0)) == [
        "w1, which was rebooted before it, is not ready any longer"
    ]
    scene.node.reboot.request = 2
    assert not list(checks.waits(scene.node, scene.tables, scene.facts, 0.0))


@pytest.mark.parametrize(("managers", "why"), [(1, "it is the only manager"), (2, "it is one of two managers")])
def test_a_manager_that_the_quorum_needs_is_refused(managers, why):
    scene = ManagerReboot("queued", managers)
    assert checks.refusal(scene.node, scene.tables, scene.facts).startswith(why)


@pytest.mark.parametrize(("phase", "flaps"), [("rebooting", False), ("moving", True), ("returning", True)])
def test_a_reboot_soon_after_another_outage_is_not_flapping(phase, flaps):
    node = ManagerReboot(phase).node
    for now in (SINCE, SINCE + 100):
        _move(node, StatusChange(DOWN, "", is_loss=True), now)
        _move(node, StatusChange(READY, ""), now + 10)
    assert is_flapping(node, SINCE + 120) == flaps


def test_only_admins_reboot_and_that_is_audited():
    operator = Caller(Kind.CALLER_USER, user="ann", user_role=UserRole.USER_ROLE_OPERATOR)
    for path in ("/flota.v1.Control/RebootNodes", "/flota.v1.Control/CancelReboots"):
        assert path in RECORDED
        check_call(methods()[path], replace(operator, user_role=UserRole.USER_ROLE_ADMIN))
        for caller in (operator, Caller(Kind.CALLER_WORKER, "w1")):
            with pytest.raises(PermissionDenied):
                check_call(methods()[path], caller)
    check_call(methods()["/flota.v1.Control/PlanMaintenance"], replace(operator, user_role=UserRole.USER_ROLE_VIEWER))
