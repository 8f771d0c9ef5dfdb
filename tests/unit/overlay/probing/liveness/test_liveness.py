"""Local health information removes tasks from load balancing, independently of the managers."""

from flota.overlay.desired.assignments import Model
from flota.overlay.probing.liveness.readiness import Readiness
from flota.overlay.probing.liveness.suspicion import MISSES, Suspicion
from flota.v1.dispatcher_pb2 import AssignmentChange, NetworkPeer


def peer(name, node="n1", ready=True):
    return NetworkPeer(network_id="net", task_id=name, service_id="web", node_id=node, ready=ready)


class Node:
    def __init__(self, *names):
        self.model = Model()
        self.readiness = Readiness(self.model.apply)
        self.assign(*map(peer, names), complete=True)

    def assign(self, *peers, complete=False):
        self.readiness.apply([AssignmentChange(peer=one) for one in peers], complete)

    @property
    def ready(self):
        return "".join(sorted(one.task_id for one in self.model.peers("net") if one.ready))


def test_a_local_task_that_is_down_stays_unready_despite_assignments():
    node = Node("a", "b")
    node.readiness.set_down("a", True)
    assert node.ready == "b"
    node.assign(peer("a"), peer("b"), complete=True)
    assert node.ready == "b"
    node.readiness.set_down("a", False)
    assert node.ready == "ab"


def test_a_task_that_the_managers_mark_unready_is_never_made_ready():
    node = Node("a", "b")
    node.readiness.suspect({("net", "a")})
    assert node.ready == "b"
    node.assign(peer("a", ready=False))
    node.readiness.suspect(set())
    assert node.ready == "b"


def test_suspects_are_used_only_if_the_service_has_no_other_task():
    node = Node("a", "b", "c")
    node.readiness.suspect({("net", "a"), ("net", "b")})
    assert node.ready == "c"
    node.readiness.set_down("c", True)
    assert node.ready == "ab"
    node.assign(peer("d"))
    assert node.ready == "d"


def rounds(suspicion, peers, count, dead=(), alone=True):
    for _ in range(count):
        chosen = suspicion.choose(peers, alone)
        assert len(chosen) <= 100
        suspicion.record(peers, {place: peers["net"][place[1]].node_id not in dead for place in chosen})
    suspects = suspicion.suspects(peers, alone)
    return {peers["net"][task_id].node_id for _, task_id in suspects}, len(suspects)


def test_a_dead_node_and_its_recovery_are_detected_quickly_among_thousands_of_tasks():
    peers = {"net": {f"t{number}": peer(f"t{number}", f"n{number // 40}") for number in range(4000)}}
    suspicion = Suspicion()
    assert rounds(suspicion, peers, MISSES - 1, dead={"n70"}) == (set(), 0)
    assert rounds(suspicion, peers, 2, dead={"n70"}) == ({"n70"}, 40)
    assert rounds(suspicion, peers, 2) == (set(), 0)


def test_a_task_that_has_never_answered_is_suspected():
    peers = {"net": {"a": peer("a", "n1"), "b": peer("b", "n2")}}
    assert rounds(Suspicion(), peers, MISSES, dead={"n1"}, alone=False) == ({"n1"}, 1)


def test_with_managers_a_task_that_may_filter_probes_is_suspected_only_if_it_has_answered_once():
    peers = {"net": {"a": peer("a", "n1"), "b": peer("b", "n2")}}
    suspicion = Suspicion(may_be_filtered=lambda peer: True)
    assert rounds(suspicion, peers, 10, dead={"n1"}, alone=False) == (set(), 0)
    assert rounds(suspicion, peers, MISSES, dead={"n1", "n2"}, alone=False) == ({"n2"}, 1)
    assert rounds(suspicion, peers, 1, dead={"n1", "n2"}) == ({"n1", "n2"}, 2)


def test_a_task_that_ignores_probes_casts_no_doubt_on_its_node():
    suspicion = Suspicion(may_be_filtered=lambda peer: peer.task_id == "vpn")
    rounds(suspicion, {"net": {"vpn": peer("vpn", "n1")}}, 10, dead={"n1"}, alone=False)
    assert not suspicion.inherit_misses([peer("web", "n1")])


def test_a_new_task_inherits_only_the_misses_on_its_own_network():
    def on(network_id, task_id):
        return NetworkPeer(network_id=network_id, task_id=task_id, node_id="n1", service_id="web", ready=True)

    suspicion, peers = Suspicion(), {name: {"old": on(name, "old")} for name in ("cut", "encrypted")}
    for _ in range(MISSES):
        suspicion.record(peers, {place: place[0] == "encrypted" for place in suspicion.choose(peers, alone=False)})
    assert [suspicion.inherit_misses([on(name, "new")]) for name in peers] == [True, False]


def test_the_managers_view_is_kept_apart_from_the_nodes_overrides():
    node = Node("a", "b", "c")
    node.assign(peer("d", ready=False), NetworkPeer(network_id="net", task_id="e", ready=True))
    for _ in range(2):
        node.readiness.set_down("a", True)
    node.readiness.suspect({("net", "b"), ("net", "d")})
    node.assign(peer("a"), peer("b"))
    assert (node.ready, [name for name in "abcd" if node.readiness.is_avoided(("net", name))]) == ("ce", ["b"])
    restored = node.readiness.uncorrected(AssignmentChange(peer=known) for known in node.model.peers("net"))
    assert [change.peer.task_id for change in restored if not change.peer.ready] == ["d"]
    assert node.readiness.ready["net"].keys() == set("abc")
    node.assign(peer("c"), complete=True)
    node.readiness.apply([AssignmentChange(peer=peer("c"), action="ACTION_REMOVE")], False)
    assert (node.readiness.ready, node.readiness.is_avoided(("net", "b"))) == ({}, False)


def test_probes_are_few_unless_a_miss_awaits_confirmation_and_skip_removed_tasks():
    peers = {"net": {f"t{number}": peer(f"t{number}", f"n{number}") for number in range(500)}}
    suspicion, dead, sizes = Suspicion(), ("net", "t0"), []
    for _ in range(5):
        chosen = suspicion.choose(peers, alone=False)
        assert dead in chosen
        suspicion.record(peers, {place: place != dead for place in chosen})
        sizes.append((len(chosen), suspicion.is_calm))
    assert sizes == [(20, False), (100, False), (100, True), (20, True), (20, True)]
    suspicion.record({}, {dead: False})
    assert (suspicion.choose({}, alone=True), suspicion.suspects({}, alone=True)) == ([], set())


def test_a_suspect_that_answers_again_gets_traffic_and_others_stay_as_they_are():
    node = Node("a", "b", "c")
    node.assign(NetworkPeer(network_id="other", task_id="starting"))
    for suspects, ready in (("a", "bc"), ("ab", "c"), ("b", "ac"), ("", "abc")):
        node.readiness.suspect({("net", name) for name in suspects})
        assert node.ready == ready
