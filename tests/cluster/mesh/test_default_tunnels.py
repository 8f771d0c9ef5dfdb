"""A new swarm in one private network: nothing is readable on the wire, and a join names what a firewall lacks."""

import re
from collections.abc import Iterator

import pytest

from flota.lab import Lab
from tests.cluster.labs import lab_up
from tests.cluster.mesh.sites import SERVER, WATCH, on_the_wire
from tests.cluster.swarm import LabSwarm
from tests.cluster.waiting import wait_until

pytestmark = [pytest.mark.xdist_group("default_tunnels"), pytest.mark.timeout(300)]


@pytest.fixture(scope="module")
def lab() -> Iterator[Lab]:
    with lab_up(1, 1) as made:
        on_the_wire(made, "-f", "-", input=WATCH)
        placed = ("--constraint", "node.hostname==w1", "-p", "8080:80")
        made.nodes["m1"].flota("service", "create", "-q", "--name", "web", *placed, *SERVER)
        yield made


def answers(lab: Lab) -> bool:
    """Whether m1 gets a large page from the task on w1."""
    fetch = ["busybox", "timeout", "3", "busybox", "wget", "-Yoff", "-qO/dev/null", "http://127.0.0.1:8080/busybox"]
    return not lab.nodes["m1"].exec(fetch, check=False).returncode


def is_clear_text(lab: Lab) -> bool:
    """Whether plain VXLAN has crossed the wire since the last call."""
    return "packets 0 " not in on_the_wire(lab, "reset", "counter", "bridge", "watch", "clear")


def firewall(lab: Lab, rules: str) -> None:
    """Replace the input rules of w1."""
    chain = f"chain input {{ type filter hook input priority 0; {rules} }}"
    lab.nodes["w1"].exec(["nft", f"table inet own {{}}; delete table inet own; table inet own {{ {chain}; }}"])


def test_only_swarm_update_lets_running_tasks_send_clear_text(lab: Lab) -> None:
    m1 = lab.nodes["m1"]
    wait_until(lambda: answers(lab), "the task answers")
    firewall(lab, "udp dport 51822 drop;")
    assert not answers(lab)
    firewall(lab, "")
    wait_until(lambda: answers(lab), "the task answers again")
    assert not is_clear_text(lab)
    tasks = m1.flota("service", "ps", "-q", "web")
    for policy in ("required", "always"):
        m1.flota("swarm", "update", "--node-tunnels", policy)
        wait_until(lambda policy=policy: answers(lab) and is_clear_text(lab) == (policy == "required"), policy)
    assert m1.flota("service", "ps", "-q", "web") == tasks


def test_only_a_node_whose_port_is_closed_sends_keepalives(lab: Lab) -> None:
    def keepalives() -> list[str]:
        shown = (node.exec(["sh", "-c", "wg show all persistent-keepalive"]).stdout for node in lab.nodes.values())
        return [word for text in shown for word in re.findall(r"^fl-wg_\S+\t\S+\t(\w+)$", text, re.MULTILINE)]

    wait_until(lambda: keepalives() == ["off", "off"], "both tunnels are silent", 60, step=1)
    firewall(lab, 'ct state established accept; iifname "eth0" udp dport 51822 drop;')
    # Forget the knocks at once, as the kernel would after half a minute.
    lab.nodes["w1"].exec(["nft", "flush set inet flota-knocks heard"])
    wait_until(lambda: keepalives() == ["off", "25"], "w1 keeps its firewall open", 60, step=1)
    assert answers(lab)
    firewall(lab, "")


def test_a_join_names_the_missing_rule_and_otherwise_warns_of_nothing(lab: Lab) -> None:
    m1, w1 = lab.nodes.values()
    token = m1.flota("swarm", "join-token", "-q", "worker").strip()

    def join(rules: str) -> str:
        w1.flota("swarm", "leave")
        m1.flota("node", "rm", "--force", "w1")
        firewall(lab, rules)
        return w1.exec(["flota", "swarm", "join", "--token", token, m1.address]).stderr

    said = join('iifname != { "lo", "eth0" } meta l4proto udp drop;')
    assert ('need iifname "fl-wg_*" accept' in said, "51822" in said) == (True, False), said
    assert join("") == ""
    with LabSwarm(lab) as swarm:
        assert swarm.ready() == {"m1", "w1"}
