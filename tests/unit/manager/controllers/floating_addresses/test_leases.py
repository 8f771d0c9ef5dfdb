"""Floating addresses: no address has two holders under any partition, and failover is quick."""

from collections import Counter
from random import Random

import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from flota.manager.controllers.floating_addresses.leases import Grants, successors
from flota.specs.networks.floating_addresses import LEASE, MARGIN, PERIOD
from flota.v1.objects_pb2 import FloatingAddress
from flota.worker.cluster.floating_addresses import Leases

A, B, V6 = "10.0.0.9/24", "10.0.0.10/24", "fd00::9/64"
FIT = {"n1": ["10.0.0.0/24"], "n2": ["10.0.0.0/24"], "n3": ["10.0.0.0/24", "fd00::/64"]}
TICK = 0.05


class LeaseSimulation:
    """Simulated nodes and managers that run the real lease logic. Messages can be delayed or lost."""

    def __init__(self, seed: int) -> None:
        self.rng = Random(seed)
        self.now = 100.0
        self.stored: list[FloatingAddress] = []
        self.version = 1
        self.fit = dict(FIT)
        self.grants = Grants(self.now)
        self.leases = {name: Leases() for name in FIT}
        self.cut: set[str] = set()
        self.asking: dict[str, float] = {}
        # Scheduled events as (time, callback).
        self.coming: list[tuple[float, object]] = []
        # The send time of the latest request that any leader granted. A new leader knows only this time.
        self.granted_at = self.now
        self.proposed: list[FloatingAddress] | None = None
        self.decided_at = 0.0

    def tick(self) -> None:
        self.now += TICK
        due = [one for at, one in self.coming if at <= self.now]
        self.coming = [(at, one) for at, one in self.coming if at > self.now]
        for happen in due:
            happen()  # type: ignore[operator]
        self.lead()
        for name in self.leases:
            if self.now - self.asking.get(name, 0.0) > PERIOD:
                self.ask(name)

    def lead(self) -> None:
        if self.proposed is not None:
            if self.now >= self.decided_at:
                self.stored, self.proposed = self.proposed, None
                self.version += 1
            return
        plan = self.grants.plan([A, B, V6], self.stored, self.fit, self.version, self.now)
        if plan.addresses != self.stored:
            self.proposed, self.decided_at = plan.addresses, self.now + self.rng.choice([0.0, 0.1, 0.6])

    def another_leader(self) -> None:
        """Elect a new leader. A pending proposal is either committed before the new leader starts, or lost."""
        if self.proposed is not None and self.rng.random() < 0.5:
            self.stored = self.proposed
        self.proposed = None
        self.version += 1
        self.grants = Grants(self.granted_at)

    def ask(self, name: str) -> None:
        """Send a node's lease request. The next request follows only after a response or a timeout."""
        asked_at, leases = self.now, self.leases[name]
        self.asking[name] = asked_at + LEASE
        released = [one for one in leases.withdrawn if one.address not in leases.held(self.now)]

        def answered(held: list[FloatingAddress]) -> None:
            if name not in self.cut and self.asking[name] == asked_at + LEASE:
                leases.granted(held, asked_at)
                self.asking[name] = self.now

        def arrived() -> None:
            if name in self.cut:
                return
            for one in released:
                if one in self.stored:
                    self.grants.release(one, self.now)
            held = [one for one in self.stored if one.node_id == name and self.grants.confirm(one, self.now)]
            if held:
                self.granted_at = max(self.granted_at, asked_at)
            self.coming.append((self.now + self.delay(), lambda: answered(held)))

        self.coming.append((self.now + self.delay(), arrived))

    def delay(self) -> float:
        return self.rng.choice([0.0, 0.0, 0.0, 0.1, 0.9, 3.0])

    def holders(self) -> Counter[str]:
        return Counter(address for leases in self.leases.values() for address in leases.held(self.now))


@pytest.mark.slow
@settings(max_examples=150, deadline=None)
@given(seed=st.integers(0, 2**32))
def test_an_address_never_has_two_holders(seed: int) -> None:
    world = LeaseSimulation(seed)
    for _ in range(400):
        world.tick()
        chance, name = world.rng.random(), world.rng.choice(list(FIT))
        if chance < 0.02:
            world.another_leader()
        elif chance < 0.06:
            world.cut ^= {name}
        elif chance < 0.10:
            world.fit = {id: subnets for id, subnets in FIT.items() if id != name}
        elif chance < 0.14:
            world.fit = dict(FIT)
        assert all(count == 1 for count in world.holders().values())


def test_an_address_fails_over_soon_after_its_holder_is_partitioned() -> None:
    world = LeaseSimulation(1)
    world.delay = lambda: 0.0  # type: ignore[method-assign]
    while len(world.holders()) < 3:
        world.tick()
    lost = next(one.node_id for one in world.stored if one.address == A)
    world.cut.add(lost)
    began = world.now
    while not any(A in leases.held(world.now) for name, leases in world.leases.items() if name != lost):
        world.tick()
        assert world.now - began < LEASE + MARGIN + 1.0


def test_addresses_are_spread_over_nodes_that_are_in_their_subnets() -> None:
    plan = Grants(0.0).plan([V6, A, B], [], FIT, 1, 0.0)
    assert {one.address: one.node_id for one in plan.addresses} == {V6: "n3", A: "n1", B: "n2"}
    assert Grants(0.0).plan(["192.168.7.1/24"], [], FIT, 1, 0.0).addresses == []
    assert Grants(0.0).plan([A], [], {"n1": ["nonsense"]}, 1, 0.0).addresses == []


def test_a_released_address_moves_without_waiting_for_its_lease() -> None:
    grants, fit = Grants(0.0), {"n2": FIT["n2"]}
    stored = [FloatingAddress(address=A, node_id="n1", grant=1)]
    assert grants.confirm(stored[0], 1.0)
    held = grants.plan([A], stored, fit, 2, 1.1)
    assert (held.addresses, held.wake_at) == (stored, 1.0 + LEASE + MARGIN)
    assert not grants.confirm(stored[0], 1.2)
    grants.release(stored[0], 1.2)
    assert grants.plan([A], stored, fit, 2, 1.3).addresses == [FloatingAddress(address=A, node_id="n2", grant=2)]


def test_an_address_stays_with_its_holder_if_no_other_node_is_eligible() -> None:
    grants, stored = Grants(0.0), [FloatingAddress(address=A, node_id="n1", grant=1)]
    assert grants.plan([A], stored, {}, 2, 100.0).addresses == stored
    assert grants.confirm(stored[0], 101.0)


def test_an_unconfigured_address_is_dropped_after_its_lease_expires() -> None:
    grants, stored = Grants(0.0), [FloatingAddress(address=A, node_id="n1", grant=1)]
    assert grants.plan([], stored, FIT, 2, 1.0).addresses == stored
    assert grants.plan([], stored, FIT, 2, LEASE + MARGIN).addresses == []


def test_a_new_leader_leaves_an_address_with_a_holder_that_renews_it() -> None:
    """Only a few nodes have connected to the new leader so far."""
    grants, ready = Grants(0.0), {"n2": FIT["n2"]}
    stored = [FloatingAddress(address=A, node_id="n1", grant=1), FloatingAddress(address=B, node_id="n3", grant=1)]
    assert grants.plan([A, B], stored, ready, 2, 0.1, {"n1", "n3"}).addresses == stored
    assert grants.confirm(stored[0], 1.0)
    after = grants.plan([A, B], stored, ready, 2, LEASE + MARGIN, {"n1", "n3"}).addresses
    assert after == [stored[0], FloatingAddress(address=B, node_id="n2", grant=2)]


def test_rebalancing_moves_an_address_once_and_then_is_stable() -> None:
    """An address does not move to a node that was recently unreachable."""
    grants, now = Grants(0.0), LEASE + MARGIN
    stored = [FloatingAddress(address=one, node_id="n1", grant=1) for one in (A, B)]
    moved = grants.plan([A, B], stored, {"n2": FIT["n2"]}, 2, now).addresses
    assert {one.node_id for one in moved} == {"n2"}
    assert all(grants.confirm(one, now) for one in moved)
    both = {"n1": FIT["n1"], "n2": FIT["n2"]}
    assert grants.plan([A, B], moved, both, 3, now + 0.1).addresses == moved
    assert all(grants.confirm(one, now + 31) for one in moved)
    grants.plan([A, B], moved, both, 3, now + 31)
    assert [grants.confirm(one, now + 31) for one in moved] == [False, True]
    grants.release(moved[0], now + 31)
    spread = grants.plan([A, B], moved, both, 3, now + 31.1).addresses
    assert [one.node_id for one in spread] == ["n1", "n2"]
    assert grants.plan([A, B], spread, both, 4, now + 31.2).addresses == spread


def test_a_stopping_node_is_not_granted_its_address_again() -> None:
    grants, stored = Grants(0.0), [FloatingAddress(address=A, node_id="n1", grant=1)]
    grants.release(stored[0], 1.0)
    assert grants.plan([A], stored, FIT, 2, 1.0).addresses == [FloatingAddress(address=A, node_id="n2", grant=2)]


def test_each_address_has_up_to_two_stable_standby_nodes() -> None:
    nodes = {f"n{number}": ["10.0.0.0/24"] for number in range(5)} | {"six": ["fd00::/64"]}
    assert successors([A], {"n0"}, nodes, ()) == ["n1", "n2"]
    assert successors([A, B, V6], {"n0"}, nodes, ["n3"]) == ["n1", "n3", "six"]
    assert successors([A], {"n0"}, {"n0": nodes["n0"]}, ["n3"]) == []
    assert successors([], (), nodes, ["n3"]) == []
