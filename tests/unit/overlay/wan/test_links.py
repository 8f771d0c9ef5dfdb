"""Which peers get a tunnel, what each may send, and when its endpoints are tried."""

import math
from dataclasses import replace

import pytest

from flota.overlay.wan.links import Links, Seen, endpoints_of
from flota.specs.networks.node_reach import TUNNEL_RANGES, probe_address_of, tunnel_address_of
from flota.v1.dispatcher_pb2 import WanNode
from tests.unit.overlay.testbed import changed


def node(name, public="", local="", **fields):
    return WanNode(
        id=name,
        key={"public_key": name.encode(), "port": 1},
        open_address=public,
        local_address=local,
        **{"vtep": "192.0.2.1", **fields},
    )


def links_of(own, *others):
    links = Links()
    links.follow(own.id, {member.id: member for member in (own, *others)})
    return links


OWN, PEER = node("a", "203.0.113.1", "10.0.0.1"), node("b", "203.0.113.2", "10.0.0.2")
INSIDE, RELAY = node("i", inside=True), node("r", "203.0.113.9", inside=True, relay=True)
PRIVATE, PUBLIC, HEARD = "10.0.0.2:1", "203.0.113.2:1", Seen(handshake_age=0, received=92)


def attempts(links, seen, times):
    """Return (time, endpoint, whether the session is reset) for each setting that WireGuard gets."""
    found = []
    for now in times:
        links.observe(seen, now)
        for setting in links.settings(seen, now)[0]:
            seen[setting.key] = replace(
                Seen() if setting.anew else seen.get(setting.key, Seen()), allowed=setting.allowed
            )
            found.append((now, setting.endpoint, setting.anew))
    return found


@pytest.mark.parametrize(
    ("nodes", "peers"),
    [
        ([INSIDE, RELAY], ""),
        ([INSIDE, RELAY, PEER, node("j", inside=True)], "br"),
        ([RELAY, INSIDE, PEER], "bi"),
        ([OWN, node("b", vtep="2001:db8::2")], ""),
    ],
)
def test_far_nodes_and_their_relay_get_tunnels(nodes, peers):
    assert links_of(*nodes).peers.keys() == set(peers)


@pytest.mark.parametrize(
    ("peer", "endpoints"),
    [
        (PEER, (PRIVATE, PUBLIC)),
        (node("b", "", "10.0.0.1"), ()),
        (node("b", "2001:db8::2", "203.0.113.7"), ("[2001:db8::2]:1",)),
    ],
)
def test_a_local_address_is_an_endpoint_only_if_it_may_be_a_neighbours(peer, endpoints):
    assert endpoints_of(OWN, peer) == endpoints


@pytest.mark.parametrize(
    ("peer", "expected"),
    [
        (PEER, [(100, PRIVATE, False), (101, PUBLIC, True), (112, PRIVATE, False), (123, PUBLIC, False)]),
        (node("b", "203.0.113.2"), [(100, PUBLIC, False), (111, PUBLIC, True), (122, PUBLIC, False)]),
        (node("b"), [(100, "", False)]),
    ],
)
def test_endpoints_take_turns_until_the_peer_answers(peer, expected):
    links = links_of(OWN, peer)
    assert links.unreached(100) == []
    assert attempts(links, {}, range(100, 125)) == expected
    assert (links.is_settling(103), links.is_settling(104)) == (True, False)
    assert (links.unreached(116), links.unreached(117)) == ([], ["b"] * bool(peer.open_address))
    assert links.settings({b"b": Seen(), b"gone": Seen()}, 125)[1] == [b"gone"]
    links.observe({}, 126)
    assert links.unreached(126) == []


@pytest.mark.parametrize(
    ("moved", "endpoints"), [(node("b", "203.0.113.7"), ["203.0.113.7:1"]), (node("b", "", "10.0.0.7"), []), (PEER, [])]
)
def test_a_live_tunnel_follows_only_a_new_sole_public_address(moved, endpoints):
    links, seen = links_of(OWN, node("b", "203.0.113.2")), {b"b": HEARD}
    assert (attempts(links, seen, range(100, 115)), links.is_settling(100)) == ([(100, "", False)], False)
    links.follow("a", {"a": OWN, "b": moved})
    assert [endpoint for _, endpoint, _ in attempts(links, seen, [115, 116])] == endpoints


def test_a_quiet_session_is_reset_once_and_the_next_counts_from_zero():
    links, seen = links_of(OWN, node("b")), {b"b": replace(HEARD, endpoint=PUBLIC)}
    assert attempts(links, seen, range(100, 118)) == [(100, "", False), (117, PUBLIC, True)]
    assert [bool(links.ways(now)) for now in (116, 117)] == [True, False]
    links.observe({b"b": HEARD}, 118)
    assert links.ways(118)
    links.observe({b"b": Seen(handshake_age=180, received=999)}, 200)
    assert not links.ways(200)


@pytest.mark.parametrize(
    ("own", "heard", "ways"), [(node("a"), {b"r": HEARD}, "hr"), (node("a"), {}, ""), (OWN, {b"r": HEARD}, "r")]
)
def test_an_optional_tunnel_uses_a_live_relay_only_between_hidden_nodes(own, heard, ways):
    links = links_of(own, RELAY, PEER, node("h"))
    links.observe(heard, 100)
    assert links.ways(100).keys() == set(ways)


@pytest.mark.parametrize(
    ("own", "peer", "allowed"),
    [
        (OWN, PEER, {f"{tunnel_address_of('b')}/32"}),
        (RELAY, PEER, {f"{tunnel_address_of('b')}/32"}),
        (OWN, changed(PEER, relay=True), {TUNNEL_RANGES[4]}),
        (
            node("a", vtep="fd00::1"),
            node("b", "", "fd00::2", vtep="fd00::2"),
            {f"{tunnel_address_of('b', 6)}/128", "fd00::2/128"},
        ),
    ],
)
def test_only_the_relay_may_send_from_the_addresses_of_others(own, peer, allowed):
    [setting], _ = links_of(own, peer).settings({}, 0)
    assert setting.allowed == {f"{probe_address_of('b')}/32", *allowed}


def neighbours(count, **fields):
    """Return the links of n0 to the other nodes of a private network, and its device after the first step."""
    links = links_of(
        *(node(f"n{n}", vtep=f"10.0.0.{n}", neighbour=True, required=True, **fields) for n in range(count))
    )
    links.is_port_open = True
    settings, _ = links.settings({}, 0)
    assert (len(links.probed()), settings[0].endpoint) == (count - 1, "10.0.0.1:1")
    return links, {one.key: Seen(one.allowed, endpoint=one.endpoint, keepalive=one.keepalive) for one in settings}


def test_idle_neighbours_cost_no_packets_and_no_more_work_in_a_larger_swarm():
    rates = []
    for count in (50, 100):
        links, seen = neighbours(count)
        assert {one.keepalive for one in seen.values()} == {0}
        assert attempts(links, seen, range(1, 400, 10)) == []
        assert (links.probed(), links.unreached(400), len(links.ways(400))) == ([], [], count - 1)
        assert links.knocked() == ["10.0.0.1", "10.0.0.10"]
        rates.append(len(seen) / links.pause(400))
    assert rates[0] == pytest.approx(rates[1])


def test_a_node_with_a_closed_port_keeps_its_firewall_open():
    links, seen = neighbours(2)
    links.is_port_open = False
    assert [(one.keepalive, one.anew) for one in links.settings(seen, 1)[0]] == [(25, False)]


@pytest.mark.parametrize(
    ("age", "round_trip_ms", "renewed", "probed"),
    [(math.inf, 0, [100.5], []), (180, 0, [100.5], ["n1"]), (math.inf, 600, [103], []), (170, 0, [], [])],
    ids=["no session yet", "an expired session", "a slow line", "a valid session"],
)
def test_an_unanswered_handshake_with_a_neighbour_begins_anew(age, round_trip_ms, renewed, probed):
    links, seen = neighbours(2, round_trip_ms=round_trip_ms)
    seen[b"n1"] = replace(seen[b"n1"], handshake_age=age, sent=148)
    times, probes = [], []
    for now in (100 + step / 2 for step in range(20)):
        links.observe(seen, now)
        for setting in links.settings(seen, now)[0]:
            assert (setting.anew, links.pause(now)) == (True, 0.5)
            seen[b"n1"] = Seen(setting.allowed, keepalive=0)
            times.append(now)
        probes += links.probed()
    assert (times, probes, links.pause(110)) == (renewed, probed, 3)


@pytest.mark.parametrize(("sent", "renewed"), [(148, [True]), (0, [])], ids=["a renewal has failed", "idle"])
def test_a_session_that_expires_between_two_attempts_begins_anew(sent, renewed):
    links, seen = neighbours(2)
    for now, age in ((100, 179), (101, 180), (101.5, 180.5)):
        seen[b"n1"] = replace(seen[b"n1"], handshake_age=age, sent=sent)
        links.observe(seen, now)
    assert [one.anew for one in links.settings(seen, now)[0]] == renewed


def neighbours_changes(seconds, *, callers=(), received=0, sent=0, **state):
    """Return (time, endpoint, whether the peer is added anew, whether it is greeted) for each change of a neighbour.

    `callers` send an initiation before each step. `received` and `sent` are the bytes of each step.
    """
    links, seen = neighbours(2)
    seen[b"n1"] = replace(seen[b"n1"], **{"handshake_age": 0, **state})
    changes, now = [], 100
    while now < 100 + seconds:
        one = seen[b"n1"] = replace(seen[b"n1"], received=seen[b"n1"].received + received, sent=seen[b"n1"].sent + sent)
        links.observe(seen, now, callers)
        for setting in links.settings(seen, now)[0]:
            changes.append((now - 100, setting.endpoint, setting.anew, links.probed() == ["n1"]))
            one = Seen(one.allowed, keepalive=0) if setting.anew else one
            seen[b"n1"] = replace(one, endpoint=setting.endpoint)
        now += links.pause(now)
    return changes


@pytest.mark.parametrize("age", [math.inf, 200, 10], ids=["no session", "an expired one", "one that it has lost"])
def test_a_neighbour_whose_initiations_are_refused_is_added_anew_but_rarely(age):
    changes = neighbours_changes(60, callers={"10.0.0.1"}, handshake_age=age)
    assert changes == [(1, "10.0.0.1:1", True, True), (34, "10.0.0.1:1", True, True)]


def test_a_refused_initiation_may_come_from_the_address_that_wireguard_has_learned():
    assert neighbours_changes(9, callers={"fd00::7"}, endpoint="[fd00::7]:5") == [(1, "10.0.0.1:1", True, True)]


@pytest.mark.parametrize(
    ("caller", "received"), [("10.0.0.1", 148), ("10.0.0.1", 32), ("10.0.0.9", 0)], ids=["accepted", "heard", "foreign"]
)
def test_other_initiations_remove_no_neighbour(caller, received):
    assert neighbours_changes(60, callers={caller}, received=received) == []


def test_an_initiation_that_wireguard_accepts_late_removes_no_neighbour():
    links, seen = neighbours(2)
    links.observe(seen, 100, {"10.0.0.1"})
    seen[b"n1"] = replace(seen[b"n1"], received=148)
    assert attempts(links, seen, [100.5, 101, 104]) == []


def test_an_initiation_never_removes_a_node_of_another_site():
    links, seen = links_of(OWN, node("b")), {b"b": replace(HEARD, endpoint=PUBLIC)}
    for now in range(100, 110):
        links.observe(seen, now, {"203.0.113.2", "192.0.2.1"})
        assert not any(one.anew for one in links.settings(seen, now)[0])


def test_a_learned_endpoint_that_does_not_answer_is_replaced_and_the_session_stays():
    assert neighbours_changes(60, sent=128, endpoint="10.0.0.1:5") == [(16, "10.0.0.1:1", False, False)]


@pytest.mark.parametrize(
    "state",
    [{"sent": 128, "received": 32}, {}, {"sent": 32}, {"sent": 128, "endpoint": "10.0.0.1:1"}],
    ids=["a working path through NAT", "an idle pair", "keepalives", "a partition"],
)
def test_any_other_endpoint_stays(state):
    assert neighbours_changes(170, **{"endpoint": "10.0.0.1:5", **state}) == []


def test_an_answer_after_fifteen_seconds_keeps_the_learned_endpoint():
    links, seen = neighbours(2)
    for now in range(100, 200):
        seen[b"n1"] = replace(seen[b"n1"], handshake_age=0, endpoint="10.0.0.1:5", sent=128 * now, received=now // 16)
        assert attempts(links, seen, [now]) == []


def test_a_neighbour_is_never_relayed_and_other_sites_are_still_probed():
    own, near = (node(name, neighbour=True, required=True) for name in "an")
    links = links_of(own, near, RELAY, PEER)
    for now in (0, 100):
        allowed = {one.key: one.allowed for one in links.settings({b"n": Seen()}, now)[0]}
        assert (f"{tunnel_address_of('n')}/32" in allowed[b"n"], links.probed()) == (True, ["r", "b"])
