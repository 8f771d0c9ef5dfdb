"""A new swarm in one private network: nothing is readable on the wire, and a join names what a firewall lacks."""

import re
import subprocess
import sys
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path

import pytest

from flota.lab import Lab, machine
from flota.lab.lab import LabNode
from tests.cluster.labs import lab_up
from tests.cluster.mesh.sites import SERVER, WATCH, on_the_wire
from tests.cluster.swarm import LabSwarm
from tests.cluster.waiting import wait_until
from tests.cluster.wireguard_clock import set_wireguard_clock

pytestmark = [pytest.mark.xdist_group("default_tunnels"), pytest.mark.timeout(300)]

TEXT, SIZE = "a line that only the nodes may read", 1 << 20
# Copies the packets of eth0 to standard output, until standard input ends. 33 is SO_RCVBUFFORCE.
CAPTURE = """
import select, socket, sys
s = socket.socket(socket.AF_PACKET, socket.SOCK_RAW, 0); s.setsockopt(socket.SOL_SOCKET, 33, 64 << 20)
s.bind(("eth0", 3)); print("ready", file=sys.stderr, flush=True)
while s in select.select([s, sys.stdin], [], [])[0]:
    packet = s.recv(1 << 17); sys.stdout.buffer.write(len(packet).to_bytes(4) + packet)
"""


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


def keepalives(lab: Lab) -> list[str]:
    shown = (node.exec(["sh", "-c", "wg show all persistent-keepalive"]).stdout for node in lab.nodes.values())
    return [word for text in shown for word in re.findall(r"^fl-wg_\S+\t\S+\t(\w+)$", text, re.MULTILINE)]


def set_peer(node: LabNode, *settings: str) -> None:
    """Change the node's only peer with wg."""
    device, key = node.exec(["wg", "show", "all", "peers"]).stdout.split()
    node.exec(["wg", "set", device, "peer", key, *settings])


@contextmanager
def captured(lab: Lab, file: Path) -> Iterator[list[bytes]]:
    """Capture the Ethernet frames of w1 during the block. The list is filled afterwards."""
    argv, frames = machine.entering(lab.nodes["w1"].pid, [sys.executable, "-S", "-c", CAPTURE]), []
    with file.open("w+b") as dump:
        with subprocess.Popen(argv, stdin=subprocess.PIPE, stdout=dump, stderr=subprocess.PIPE) as capture:
            assert capture.stderr is not None
            assert capture.stderr.readline() == b"ready\n"
            yield frames
            capture.communicate()
        dump.seek(0)
        while length := dump.read(4):
            frames.append(dump.read(int.from_bytes(length)))


def bytes_at(frames: list[bytes], *ports: int) -> int:
    """Count the bytes of the IPv4 packets from or to these ports."""
    wanted = {port.to_bytes(2) for port in ports}
    return sum(len(one) for one in frames if one[12:15] == b"\x08\x00\x45" and {one[34:36], one[36:38]} & wanted)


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


def test_a_node_whose_clock_was_set_back_opens_its_tunnel(lab: Lab) -> None:
    w1 = lab.nodes["w1"]
    wait_until(lambda: answers(lab), "the task answers")
    [m1_in_tunnel, _] = re.findall(r"(\S+)/32", w1.exec(["wg", "show", "all", "allowed-ips"]).stdout)

    def has_session() -> bool:
        w1.exec(["busybox", "ping", "-c1", "-W1", m1_in_tunnel], check=False)
        return w1.exec(["wg", "show", "all", "latest-handshakes"]).stdout.split()[2:] not in ([], ["0"])

    # Drop the initiations of m1, which would hide that it refuses those of w1.
    firewall(lab, "udp dport 51822 udp length 156 drop;")
    try:
        for seconds_ahead in (3600, 0):
            set_wireguard_clock(w1, seconds_ahead)
            set_peer(w1, "remove")
            wait_until(has_session, f"w1 opens its tunnel with a clock that is {seconds_ahead} s ahead")
    finally:
        set_wireguard_clock(w1, 0)
        firewall(lab, "")
    wait_until(lambda: answers(lab), "the task answers again")


def test_neighbours_that_have_learned_wrong_ports_return_to_the_right_ones(lab: Lab) -> None:
    m1, w1 = lab.nodes.values()
    # A change of the keepalives would also set the endpoints.
    wait_until(lambda: keepalives(lab) == ["off", "off"] and answers(lab), "both tunnels are silent", 60, step=1)
    # Without these rules, a packet would correct the first endpoint before the second is wrong.
    cut = "chain input { type filter hook input priority 0; udp dport 51822 drop; }"
    for node in (m1, w1):
        node.exec(["nft", f"table inet cut {{ {cut}; }}"])
    set_peer(m1, "endpoint", f"{w1.address}:21771")
    set_peer(w1, "endpoint", f"{m1.address}:21771")
    for node in (m1, w1):
        node.exec(["nft", "delete table inet cut"])
    assert not answers(lab)
    wait_until(lambda: answers(lab), "the task answers long before the session expires", 45)


def test_only_a_node_whose_port_is_closed_sends_keepalives(lab: Lab) -> None:
    wait_until(lambda: keepalives(lab) == ["off", "off"], "both tunnels are silent", 60, step=1)
    firewall(lab, 'ct state established accept; iifname "eth0" udp dport 51822 drop;')
    # Forget the knocks at once, as the kernel would after half a minute.
    lab.nodes["w1"].exec(["nft", "flush set inet flota-knocks heard"])
    wait_until(lambda: keepalives(lab) == ["off", "25"], "w1 keeps its firewall open", 60, step=1)
    assert answers(lab)
    firewall(lab, "")


def test_the_capture_finds_clear_text(lab: Lab, tmp_path: Path) -> None:
    send = f"import socket; socket.socket(type=2).sendto({TEXT.encode()!r}, ('{lab.nodes['m1'].address}', 9))"
    with captured(lab, tmp_path / "capture") as frames:
        lab.nodes["w1"].exec([sys.executable, "-S", "-c", send])
    assert any(TEXT.encode() in one for one in frames)


@pytest.mark.parametrize("verdict", ["accept", "drop", "reject"])
def test_volumes_and_images_take_the_tunnel_only_if_their_ports_are_closed_and_are_never_readable(
    lab: Lab, tmp_path: Path, verdict: str
) -> None:
    m1, w1 = lab.nodes.values()
    content = f"{TEXT} {verdict}\n" * (SIZE // len(TEXT))
    (context := tmp_path / "image").mkdir()
    (context / "text").write_text(content)
    (context / "Dockerfile").write_text("FROM busybox:latest\nCOPY text /text\n")
    w1.flota("image", "build", "-t", f"{verdict}:1", str(context))
    m1.flota("volume", "create", verdict)
    file = f"flota/volumes/{verdict}/_data/text"
    m1.exec(["cp", str(context / "text"), str(m1.disk / file)])
    firewall(lab, f'iifname "eth0" tcp dport 7946-7961 {verdict};')
    with captured(lab, tmp_path / "capture") as frames:
        m1.flota(
            *("service", "create", "-q", "--name", verdict, "--constraint", "node.hostname==m1", "--init"),
            *("--update-monitor", "0s", "--mount", f"source={verdict},target=/data"),
            *(f"{verdict}:1", "busybox", "sleep", "1000"),
        )
        m1.flota("service", "update", "-q", "--constraint-rm", "node.hostname==m1", verdict)
        m1.flota("volume", "move", verdict, "w1")
    firewall(lab, "")
    assert w1.exec(["cat", str(w1.disk / file)]).stdout == content
    m1.flota("service", "rm", verdict)
    assert not any(TEXT.encode() in one for one in frames)
    ways = [bytes_at(frames, 7946) > SIZE, bytes_at(frames, 7954) > SIZE, bytes_at(frames, 51822) > SIZE]
    assert ways == ([True, True, False] if verdict == "accept" else [False, False, True])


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
