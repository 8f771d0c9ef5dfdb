"""Distinguishing a cloned machine, which shares a node's identity, from a machine that changed its address."""

from contextlib import nullcontext

import pytest

from flota.manager.clocks.clock import timestamp
from flota.manager.dispatcher.identity.clones import (
    BACK_WITHIN,
    RESTART_WITHIN,
    RETURN_WITHIN,
    Clones,
    Machine,
    note_machine,
)
from flota.manager.dispatcher.session import Session
from flota.rpc.errors import AlreadyExists, Unavailable
from flota.specs.nodes.node_identity import displaced_data
from flota.v1.dispatcher_pb2 import ReportCloneRequest
from flota.v1.objects_pb2 import Node, NodeDescription
from tests.unit.manager.dispatcher.swarm import DISCONNECTED, DOWN, READY, UNKNOWN, DispatcherSwarm

ORIGINAL = NodeDescription(hostname="db", boot_id="a", data_path_address="10.1.0.1")


@pytest.mark.parametrize(
    ("boot_id", "address"),
    [("b", "10.1.0.2"), ("a", "10.1.0.2"), ("b", "10.1.0.1"), ("", "10.1.0.2")],
    ids=["booted", "copied while it ran", "behind another router", "without a boot id"],
)
async def test_a_clone_is_refused_once_the_originals_heartbeats_prove_it_alive(
    swarm: DispatcherSwarm, boot_id: str, address: str
) -> None:
    original = await (await swarm.node("w1")).connect(ORIGINAL)
    clone, told = swarm.agent("w1"), NodeDescription(hostname="db", boot_id=boot_id, data_path_address=address)
    for _ in range(2):
        # The first heartbeat may have been sent before the machine moved.
        with pytest.raises(Unavailable, match=r"db may still be running at 10\.1\.0\.1"):
            await clone.connect(told, original.session_id)
        await original.heartbeat()
    with pytest.raises(AlreadyExists, match=r"db is running at 10\.1\.0\.1"):
        await clone.connect(told)
    with pytest.raises(Unavailable):
        # Old heartbeats prove nothing about a new claim.
        await clone.connect(told)
    await original.heartbeat()
    assert (swarm.state("w1"), swarm.store.nodes.get("w1").description) == (READY, ORIGINAL)
    assert swarm.dispatcher.clones("w1") == ["127.0.0.1"]


async def test_the_same_machine_may_have_two_connections(swarm: DispatcherSwarm) -> None:
    first = await (await swarm.node("w1")).connect(ORIGINAL)
    second = await swarm.agent("w1").connect(ORIGINAL, first.session_id)
    assert second.session_id == first.session_id


async def test_a_clone_can_report_itself_to_the_leader(swarm: DispatcherSwarm) -> None:
    clone = await swarm.node("w1")
    await clone.stub.ReportClone(ReportCloneRequest(), wait_for_ready=True)
    assert swarm.dispatcher.clones("w1") == ["127.0.0.1"]


def test_a_clone_report_expires() -> None:
    clones = Clones()
    clones.report("w1", "10.1.0.2", 0.0)
    assert (clones.of("w1", 5.0), clones.of("w1", 60.0)) == (["10.1.0.2"], [])


def waited(node: Node, claimant: Machine, live: Session | None = None, overdue: bool = False) -> int:
    """Return the seconds until the claimant is accepted as the node, or 99 if it never is."""
    clones = Clones()
    for now in range(99):
        try:
            clones.check(node, claimant, claimant.address, live, overdue, now, now)
        except Unavailable:
            continue
        return now
    return 99


@pytest.mark.parametrize(
    ("state", "restarts", "claimant", "seconds"),
    [
        (DOWN, False, Machine("b", "10.1.0.2"), 0),
        (UNKNOWN, False, Machine("b", "10.1.0.1"), 0),
        (DISCONNECTED, True, Machine("a", "10.1.0.2"), 0),
        (UNKNOWN, False, Machine("b", "10.1.0.2"), RETURN_WITHIN),
        (DISCONNECTED, True, Machine("b", "10.1.0.2"), RESTART_WITHIN),
    ],
)
def test_without_a_session_only_a_new_boot_id_at_a_new_address_has_to_wait(state, restarts, claimant, seconds):
    node = Node(id="w1", description=ORIGINAL)
    node.status.state, node.status.address = state, "10.1.0.1"
    if restarts:
        node.status.back_by.CopyFrom(timestamp(300))
    assert waited(node, claimant) == seconds


def test_an_overdue_session_yields_to_a_moved_machine_but_not_to_another_boot_id() -> None:
    node, live = Node(id="w1", description=ORIGINAL), Session("w1", "s")
    live.machine = Machine.of(ORIGINAL)
    assert waited(node, Machine("a", "10.1.0.2"), live, overdue=True) == 0
    assert waited(node, Machine("b", "10.1.0.2"), live, overdue=True) == 99


@pytest.mark.parametrize(
    ("clone", "original"),
    [(("b", "10.1.0.2"), "a"), (("b", "10.1.0.2"), "c"), (("b", "10.1.0.1"), "a"), (("a", "10.1.0.2"), "a")],
    ids=["it was cut off", "it was switched off to be cloned", "both have one address", "copied while it ran"],
)
async def test_a_returning_original_machine_reclaims_the_node_from_its_clone(
    swarm: DispatcherSwarm, clone, original
) -> None:
    first = await (await swarm.node("w1")).connect(ORIGINAL)
    await first.end_session()
    await swarm.until(lambda: swarm.state("w1") == DOWN)
    told = NodeDescription(hostname="db", boot_id=clone[0], data_path_address=clone[1])
    await swarm.agent("w1").connect(told)
    back = await swarm.agent("w1").connect(NodeDescription(boot_id=original, data_path_address="10.1.0.1"))
    for _ in range(2):
        with pytest.raises(Unavailable):
            await swarm.agent("w1").connect(told)
        await back.heartbeat()
    with pytest.raises(AlreadyExists):
        await swarm.agent("w1").connect(told)


def gets(node: Node, machine: Machine, when: float, confirmed_at: int = 0) -> None:
    told = NodeDescription(confirmed_at=confirmed_at)
    told.boot_id, told.data_path_address, told.hardware_id = machine
    note_machine(node, told, when)
    node.description.CopyFrom(told)


def had(*machines: Machine) -> Node:
    """Return a stored node whose identity these machines used one after another, all at time 0."""
    node = Node(id="w1")
    for one in machines:
        gets(node, one, 0)
    return Node.FromString(node.SerializeToString())


HOME, AWAY, THIRD = "10.1.0.1", "10.1.0.2", "10.1.0.3"
TAKEN_BACK = {
    "after hours": ([("a", HOME), ("b", AWAY)], ("c", HOME), BACK_WITHIN - 1, True),
    "after a day": ([("a", HOME), ("b", AWAY)], ("a", HOME), BACK_WITHIN, False),
    "the clone has booted often": ([("a", HOME), *((f"b{n}", AWAY) for n in range(40))], ("c", HOME), 1, True),
    "the node has moved while it ran": ([("a", HOME), ("a", AWAY)], ("c", HOME), 1, False),
    "the original has a new lease": ([("a", HOME, "x"), ("b", AWAY, "y")], ("c", THIRD, "x"), 1, True),
    "a clone at the node's former address": ([("a", HOME, "x"), ("b", AWAY, "x")], ("c", HOME, "y"), 1, False),
    "containers of one machine": ([("a", HOME, "x"), ("b", AWAY, "x")], ("c", THIRD, "x"), 1, False),
    "the clone tries again": ([("a", HOME, "x"), ("b", AWAY, "y"), ("c", HOME, "x")], ("b", AWAY, "y"), 1, False),
}


@pytest.mark.parametrize(("before", "claimant", "when", "gets_it"), TAKEN_BACK.values(), ids=TAKEN_BACK)
def test_the_stored_history_decides_which_machine_may_reclaim_a_node(
    before, claimant, when: float, gets_it: bool
) -> None:
    node, live = had(*(Machine(*one) for one in before)), Session("w1", "s")
    live.machine = Machine.of(node.description)
    with nullcontext() if gets_it else pytest.raises(Unavailable):
        Clones().check(node, Machine(*claimant), claimant[1], live, False, 0, when)


def test_a_former_machine_cannot_take_a_node_from_a_user_confirmed_machine() -> None:
    node, live = had(Machine("a", HOME, "x")), Session("w1", "s")
    live.machine = chosen = Machine("b", AWAY, "y")
    gets(node, chosen, 1, confirmed_at=1)
    with pytest.raises(Unavailable):
        Clones().check(node, Machine("c", HOME, "x"), HOME, live, False, 0, 2)

    live.machine = its_clone = Machine("d", THIRD, "z")
    gets(node, its_clone, 3, confirmed_at=1)
    Clones().check(node, chosen, AWAY, live, False, 0, 4)


@pytest.mark.parametrize(("earlier", "later"), [(100, 200), (200, 100)])
def test_the_last_confirmation_wins_regardless_of_clocks(earlier: int, later: int) -> None:
    node, live = had(), Session("w1", "s")
    first, second = Machine("a", HOME, "x"), Machine("b", AWAY, "y")
    gets(node, first, 0, confirmed_at=earlier)
    gets(node, second, 1, confirmed_at=later)
    live.machine = second
    with pytest.raises(Unavailable):
        Clones().check(node, first, HOME, live, False, 0, 2)

    # The first machine connects while the second is off.
    live.machine = first
    gets(node, first, 3, confirmed_at=earlier)
    Clones().check(node, second, AWAY, live, False, 0, 4)


@pytest.mark.parametrize(
    ("hardware", "clones", "hours", "is_told"),
    [("y", [], 6, True), ("y", [], 30, False), ("y", [AWAY], 30, True), ("x", [THIRD], 6, True), ("x", [], 6, False)],
    ids=["it is off", "it has long been off", "it still runs", "behind a router", "one machine with two leases"],
)
def test_users_are_warned_of_data_left_on_a_displaced_clone(
    hardware: str, clones: list[str], hours: int, is_told
) -> None:
    node = had(Machine("a", HOME, "x"))
    for hour, machine in ((1, ("b", HOME, "x")), (2, ("c", AWAY, hardware)), (5, ("d", HOME, "x"))):
        assert not displaced_data(node, (), hour * 3600)
        gets(node, Machine(*machine), hour * 3600)
    told = displaced_data(node, clones, hours * 3600)
    assert (f"{AWAY} was w1 from 1970-01-01 02:00 UTC until" in str(told)) == is_told
