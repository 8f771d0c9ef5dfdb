"""`doctor` findings for trial networks, published ports and subnet collisions."""

import pytest

from flota.admin.doctor import connectivity, network, subnets
from flota.admin.doctor.report import report as print_report
from flota.v1.checks_pb2 import CheckedPort, CheckedTrial, CheckedWay, NetworkReport
from flota.v1.objects_pb2 import Cluster, ManagerStatus, Network, Node, Task
from flota.v1.types_pb2 import NodeRole, NodeState

NAMES = network.Names(nodes={"a": "m1", "b": "w1"}, networks={}, addresses={})


def said(findings) -> list[tuple[str, str]]:
    return [(one.verdict, one.what) for one in findings]


def node(name: str, address: str = "", *ranges: str) -> Node:
    made = Node(id=name, role=NodeRole.NODE_ROLE_MANAGER)
    made.description.hostname, made.status.address, made.status.state = name, address, NodeState.NODE_STATE_READY
    made.description.address_ranges.extend(ranges)
    made.manager_status.reachability = ManagerStatus.REACHABILITY_REACHABLE
    return made


@pytest.mark.parametrize(
    ("trial", "encrypts", "verdict", "advice"),
    [
        ({"passes": 1450}, False, "ok", ""),
        (
            {"passes": 1350},
            False,
            "failure",
            "lower the MTU of both nodes' interfaces by 100, unless that is done, and restart flota there",
        ),
        ({}, False, "failure", "let UDP 4789"),
        ({"encrypted": True}, True, "failure", "let UDP 51820 and 51821"),
        ({"encrypted": True}, False, "warning", "let UDP 51820 and 51821"),
        ({"error": "no VXLAN"}, False, "failure", "run flota doctor there"),
    ],
)
def test_trial_results_map_to_verdicts_and_advice(trial, encrypts, verdict, advice) -> None:
    report = NetworkReport(node_id="a", trials=[CheckedTrial(node_id="b", mtu=1450, **trial)])
    [found] = connectivity.trials([report], NAMES, encrypts)
    assert (found.verdict, found.advice[: len(advice)]) == (verdict, advice)


def test_a_handshake_that_is_late_on_one_side_is_not_a_failure() -> None:
    reports = [
        NetworkReport(node_id=here, trials=[CheckedTrial(node_id=there, encrypted=True, mtu=1366, passes=passes)])
        for here, there, passes in (("a", "b", 0), ("b", "a", 1366))
    ]
    assert [one.verdict for one in connectivity.trials(reports, NAMES, True)] == ["ok"]


def test_an_untested_node_is_a_warning() -> None:
    [found] = connectivity.trials([NetworkReport(node_id="b", untried="no such method")], NAMES, False)
    assert (found.verdict, found.area) == ("warning", "node w1")


@pytest.mark.parametrize(("passes", "failures"), [(1450, 0), (0, 1)])
def test_dropped_pings_are_not_a_failure_if_the_trial_network_works(passes, failures) -> None:
    report = NetworkReport(
        node_id="a", ways=[CheckedWay(node_id="b")], trials=[CheckedTrial(node_id="b", passes=passes)]
    )
    assert len(list(network.ways(connectivity.without_filtered_pings([report]), NAMES))) == failures


def test_published_port_results_map_to_verdicts() -> None:
    def tried(answer) -> list[tuple[str, str]]:
        port = CheckedPort(node_id="b", port=8080, service="web", answer=answer)
        return said(connectivity.ports([NetworkReport(node_id="a", ports=[port])], NAMES))

    assert tried(CheckedPort.ANSWER_NONE) == [("failure", "port 8080 of web on w1 does not answer m1")]
    assert tried(CheckedPort.ANSWER_REFUSED) == [("warning", "port 8080 of web refuses connections on w1")]
    assert [verdict for verdict, _ in tried(CheckedPort.ANSWER_ACCEPTED)] == ["ok"]


@pytest.mark.parametrize(
    ("told", "line"),
    [
        ({"ports": [CheckedPort(node_id="b", port=53, service="dns", untried="UDP")]}, "53 of dns (UDP)"),
        ({"ports": [CheckedPort(node_id="a", answer=CheckedPort.ANSWER_ACCEPTED)]}, "those of m1 from another machine"),
        ({"nodes_left_out": 30}, "networks between a node and up to 30 of the others"),
    ],
)
def test_skipped_checks_are_reported_as_not_tried(told, line, capsys) -> None:
    reports = [NetworkReport(node_id="a", **told)]
    print_report([*connectivity.ports(reports, NAMES), *connectivity.trials(reports, NAMES, False)], None)
    first, *_, last = capsys.readouterr().out.splitlines()
    assert (first[0], first.partition("not tried: ")[2]) == ("?", line)
    assert last == "No fault found, but not everything was tried."


def test_subnets_before_and_after_renumbering() -> None:
    ingress = Network(id="i")
    ingress.spec.annotations.name, ingress.spec.ingress = "ingress", True
    ingress.ipam.add(subnet="10.0.0.0/24")
    nodes = [node("m1", "192.168.1.2"), node("w1", "10.0.0.2", "10.0.0.0/24")]
    [found] = subnets.subnets(Cluster(), [ingress], nodes, [])
    assert (found.verdict, found.advice) == ("failure", "flota swarm update --renumber")
    assert "collides with 10.0.0.0/24, an address or route of w1: published ports do not answer" in found.what

    ingress.ipam[0].subnet = "10.0.2.0/24"
    ingress.retired.subnets.append("10.0.0.0/24")
    for address, verdict in (("10.0.0.2/24", "failure"), ("10.0.0.3/24", "warning")):
        task = Task(id="t")
        task.service_annotations.name = "web"
        task.networks.add(network_id="i", addresses=[address])
        [found] = subnets.subnets(Cluster(), [ingress], nodes, [task])
        assert (found.verdict, found.advice) == (verdict, "flota service update --force web")
    assert [one.verdict for one in subnets.subnets(Cluster(), [ingress], nodes, [])] == ["ok"]


def test_a_check_without_any_trial_is_a_warning() -> None:
    [found] = connectivity.trials([NetworkReport(node_id="a"), NetworkReport(node_id="b")], NAMES, False)
    assert (found.verdict, found.advice) == ("warning", "check again")


@pytest.mark.parametrize(("name", "used", "count"), [("bridge", (), 0), ("bridge", ("n",), 1), ("mine", (), 1)])
def test_colliding_local_networks_are_reported_except_an_unused_default_bridge(name, used, count) -> None:
    local = Network(id="n")
    local.spec.annotations.name = name
    local.ipam.add(subnet="172.17.0.0/16")
    assert len(list(subnets.of_this_node([local], ["172.16.0.0/12"], used))) == count
    assert not list(subnets.of_this_node([local], ["172.16.0.0/16"], used))
