"""Real servers behind published ports of a swarm with tunnels, and a client that gets no ICMP.

The client is a machine in a LAN of m1. The ingress ports lead to w1, and the host-mode ports to m1.
"""

import os
import re
import sys
from collections.abc import Iterator

import pytest

from flota.lab import Lab
from tests.cluster.labs import lab_up
from tests.cluster.mesh.web import HERE, MOUNTS, PROGRAM, answers
from tests.cluster.waiting import wait_until
from tests.needs import TOOLS

pytestmark = [
    pytest.mark.needs("caddy", "curl", "iptables", "wg", "wireguard-go"),
    pytest.mark.xdist_group("outside-clients"),
    pytest.mark.timeout(300),
]

NODE = "192.0.2.1"
LAN = f"""
ip netns add client
ip link add lan0 up type veth peer name eth0 netns client
ip address add {NODE}/28 dev lan0
ip -n client address add 192.0.2.2/28 dev eth0
ip -n client link set eth0 up
ip netns exec client nft 'table ip own {{ chain in {{ type filter hook input priority 0; ip protocol icmp drop; }}; }}'
"""
PLACES = {"ingress": "w1", "host": "m1"}
BODY = os.urandom(100_000).hex()
CADDY = """
cat >/tmp/Caddyfile <<END
{
    admin off
    skip_install_trust
}
shop.test {
    tls internal
    respond {http.request.body}
}
END
HOME=/tmp exec /caddy run --config /tmp/Caddyfile
"""
# Inside its tunnel, the server answers with the body of the request.
VPN = """
mkdir -p /www/cgi-bin
printf '#!/bin/sh\\nbusybox head -c $CONTENT_LENGTH >/tmp/body; echo; cat /tmp/body' >/www/cgi-bin/echo
chmod +x /www/cgi-bin/echo
wireguard-go vpn
echo $KEY | wg set vpn listen-port 5000 private-key /dev/stdin peer $PEER allowed-ips 198.51.100.2
busybox ip address add 198.51.100.1/24 dev vpn
busybox ip link set vpn up
exec busybox httpd -f -p 80 -h /www
"""


@pytest.fixture(scope="module")
def lab() -> Iterator[Lab]:
    with lab_up(1, 1, encrypts=True) as made:
        made.nodes["m1"].exec(["sh", "-ec", LAN])
        yield made


def on_client(lab: Lab, *command: str, **options):
    return lab.nodes["m1"].exec(["ip", "netns", "exec", "client", *command], **options)


def serve(lab: Lab, mode: str, published: int, target: int, script: str, *flags: str) -> None:
    """Run a script that has this machine's programs, behind a UDP port."""
    lab.nodes["m1"].flota(
        "service", "create", "-q", "--name", f"udp{published}", "--constraint", f"node.hostname=={PLACES[mode]}",
        "-p", f"published={published},target={target},protocol=udp,mode={mode}", "--update-monitor", "100ms",
        "--stop-signal", "KILL", *MOUNTS, *flags, "busybox:latest", "sh", "-ec", script,
    )  # fmt: skip


@pytest.mark.parametrize(("mode", "port"), [("ingress", 8443), ("host", 8444)])
def test_http3_connects_and_uploads_with_large_datagrams(lab: Lab, mode: str, port: int) -> None:
    serve(lab, mode, port, 443, CADDY, "--mount", f"type=bind,source={TOOLS['caddy'].resolve()},target=/caddy,readonly")
    client = sys.executable, str(HERE / "http3_client.py"), "shop.test", NODE, str(port)
    wait_until(lambda: on_client(lab, *client, "1200", input="up", check=False).stdout == "up", "Caddy answers")
    assert on_client(lab, *client, "1452", input=BODY).stdout == BODY


@pytest.mark.parametrize(("mode", "port"), [("ingress", 5000), ("host", 5001)])
def test_a_wireguard_server_takes_and_returns_an_upload(lab: Lab, mode: str, port: int) -> None:
    def key_pair() -> list[str]:
        return on_client(lab, "sh", "-ec", "key=$(wg genkey); echo $key; echo $key | wg pubkey").stdout.split()

    def echo(body: str, **options) -> str:
        post = "curl", "-sS", "--noproxy", "*", "-m", "20", "-H", "Expect:", "--data-binary", "@-"
        return on_client(lab, *post, "http://198.51.100.1/cgi-bin/echo", input=body, **options).stdout

    (server_key, server), (client_key, client) = key_pair(), key_pair()
    flags = "--cap-add", "NET_ADMIN", "--device", "/dev/net/tun", "-e", f"KEY={server_key}", "-e", f"PEER={client}"
    serve(lab, mode, port, 5000, VPN, *flags)
    # With WireGuard's default MTU, a datagram has 1,452 bytes.
    device = f"vpn{port}"
    tunnel = f"""wireguard-go {device} >/dev/null 2>&1
        wg set {device} private-key /dev/stdin peer {server} endpoint {NODE}:{port} allowed-ips 198.51.100.1
        ip address add 198.51.100.2/24 dev {device}; ip link set {device} mtu 1420 up"""
    on_client(lab, "sh", "-ec", tunnel, input=client_key)
    try:
        wait_until(lambda: echo("up", check=False) == "up", "the tunnel opens")
        assert echo(BODY) == BODY
    finally:
        on_client(lab, "ip", "link", "delete", device)


def test_status_names_the_outgoing_rule_that_closes_a_port_and_its_command_opens_it(lab: Lab) -> None:
    m1 = lab.nodes["m1"]
    m1.flota("service", "create", "-q", "--name", "mail", "-p", "25:80", "--update-monitor", "100ms", *PROGRAM)
    m1.exec(
        [
            "sh",
            "-ec",
            "iptables-nft -A INPUT -p tcp --dport 26 -j DROP; iptables-nft -A OUTPUT -p tcp --dport 25 -j REJECT",
        ]
    )
    wait_until(lambda: "FLOTA-OUTPUT" in m1.exec(["iptables-nft", "-S"]).stdout, "iptables has the exception")
    wait_until(
        lambda: "25" in m1.exec(["nft", "list table ip flota-admit"], check=False).stdout, "the firewall decides"
    )
    wait_until(lambda: answers(m1.address, 25), "the port answers")

    def commands() -> list[str]:
        return re.findall(r"nft 'insert [^']*'", " ".join(m1.flota("status", check=False).split()))

    m1.exec(["nft", "table inet own { chain out { type filter hook output priority 0; tcp dport 25 reject; }; }"])
    [command] = wait_until(commands, "status names the port")
    assert not answers(m1.address, 25)
    m1.exec(["sh", "-ec", command])
    assert answers(m1.address, 25)
    wait_until(lambda: not commands(), "the problem ends")
