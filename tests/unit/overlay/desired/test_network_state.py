"""A network's incrementally updated state equals the state computed from scratch."""

import pytest
from hypothesis import given
from hypothesis import strategies as st

from flota.overlay.desired import virtual_addresses as balance
from flota.overlay.desired.forwarding import Viewpoint
from flota.overlay.desired.per_network import NetworkState
from flota.v1.dispatcher_pb2 import NetworkPeer, NetworkService
from flota.v1.types_pb2 import Balance

HERE = Viewpoint("n1", "192.0.2.1")


def a_peer(task_id, node=2, hosts=(5,), service=1, ready=True):
    return NetworkPeer(
        task_id=task_id,
        node_id=f"n{node}",
        vtep=f"192.0.2.{node}" if node else "",
        addresses=[f"10.0.1.{host}/24" for host in hosts],
        service_id=f"s{service}",
        ready=ready,
    )


def a_service(number, way=Balance.BALANCE_IN_TURN):
    return NetworkService(service_id=f"s{number}", virtual_ip=f"10.0.1.{200 + number}/24", balance=way)


FEW = st.integers(0, 3)
PEERS = st.builds(a_peer, st.sampled_from("abcde"), FEW, st.lists(FEW, max_size=2), FEW, st.booleans())
SERVICES = st.builds(a_service, FEW, st.sampled_from(Balance.values()))


@pytest.mark.slow
@given(st.lists(st.lists(st.tuples(PEERS | SERVICES, st.booleans()))), st.booleans())
def test_incremental_updates_match_a_freshly_built_state(batches, ingress):
    here = Viewpoint("n1", "192.0.2.1", ingress)
    state, peers, services = NetworkState(here), {}, {}
    for batch in batches:
        for thing, goes in batch:
            table, key = (peers, thing.task_id) if isinstance(thing, NetworkPeer) else (services, thing.service_id)
            table[key] = thing
            if goes:
                del table[key]
        state.follow(peers, services)
        fresh = NetworkState(here)
        fresh.follow(peers, services)
        assert state.table.wanted() == fresh.table.wanted()
        assert state.balance == balance.wanted(services.values(), peers.values(), "n1")
        assert state.paths.items() >= fresh.paths.items()
        assert state.sticky == balance.sticky_addresses(services.values())
        assert state.living().keys() == {one.partition("/")[0] for peer in peers.values() for one in peer.addresses}


def test_unaffected_parts_are_not_recomputed():
    state, services = NetworkState(HERE), {"s1": a_service(1), "s2": a_service(2)}
    peers = {"a": a_peer("a", ready=False), "b": a_peer("b", hosts=[6], service=2)}
    state.follow(peers, services)
    entries, before = state.table.wanted(), state.balance
    state.follow(peers | {"a": a_peer("a")}, services)
    assert state.table.wanted() is entries
    assert state.balance["10.0.1.202"] is before["10.0.1.202"]
    assert (before["10.0.1.201"], state.balance["10.0.1.201"]) == ((), ("10.0.1.5",))


def test_forwarding_follows_an_address_that_moves_to_this_node_and_back():
    state, there = NetworkState(HERE), {"a": a_peer("a", ready=False)}
    state.follow(there, {})
    before = state.table.wanted()
    state.follow(there | {"b": a_peer("b", node=1)}, {})
    assert state.table.wanted().neighbours == {}
    assert "02:42:0a:00:01:05" not in state.table.wanted().endpoints
    assert before.neighbours == {"10.0.1.5": "02:42:0a:00:01:05"}, "another thread may still read it"
    state.follow(there, {})
    assert state.table.wanted() == before


@pytest.mark.parametrize("is_sticky", [False, True])
def test_a_former_virtual_address_acts_as_the_present_one_and_both_last_as_long_as_a_task(is_sticky):
    services = {"s1": a_service(1, Balance.BALANCE_STICKY) if is_sticky else a_service(1)}
    state, peers, both = NetworkState(HERE), {"a": a_peer("a")}, {"10.0.1.201", "10.9.0.1"}
    former = {"10.9.0.1": "s1", "10.9.0.2": "removed"}
    state.follow(peers, services)
    state.follow(peers, services, former)
    assert (state.balance, state.sticky) == (dict.fromkeys(both, ("10.0.1.5",)), both if is_sticky else set())
    state.follow(peers, services)
    assert state.balance.keys() == {"10.0.1.201"}
    state.follow(peers, {})
    assert (state.balance, state.paths) == ({}, {address: {"10.0.1.5"} for address in both})
    state.follow({}, {})
    assert state.paths == {}
