"""Nodes whose addresses are those of a WireGuard device with an MTU of 1280, as with Tailscale."""

import os
import subprocess
from contextlib import ExitStack
from pathlib import Path

from flota.overlay.desired.tunnel_keys import OwnKeys, _base64
from tests.cluster.overlay.encryption import crypted
from tests.cluster.overlay.machines import Machines, network, peer, task, update
from tests.cluster.waiting import wait_until


def start_vpn(machines: Machines, stack: ExitStack) -> None:
    keys = [OwnKeys.first(0).newest for _ in machines.nodes]
    for number, node in enumerate(machines.nodes):
        device, far = f"vpn{number}-{os.getpid()}", 1 - number
        command = ["nsenter", f"--net=/run/netns/{node.name}", "wireguard-go", "--foreground", device]
        daemon = subprocess.Popen(command, stdout=subprocess.DEVNULL, stderr=subprocess.DEVNULL)
        stack.callback(daemon.wait)
        stack.callback(daemon.terminate)
        wait_until(Path(f"/var/run/wireguard/{device}.sock").exists, "wireguard-go")
        (key := node.run_directory / "vpn.key").write_text(_base64(keys[number].private))
        node.sh(
            f"wg set {device} listen-port 41641 private-key {key} peer {_base64(keys[far].public)}"
            f" endpoint 192.0.2.{far + 1}:41641 allowed-ips 100.64.0.{far + 1}/32"
            f" && ip address add 100.64.0.{number + 1}/32 dev {device} && ip link set mtu 1280 up dev {device}"
            f" && ip route add 100.64.0.0/10 dev {device}"
        )


def test_full_size_packets_pass_in_one_piece_also_if_the_vpn_comes_up_late(tmp_path: Path) -> None:
    with ExitStack() as stack:
        machines = Machines(tmp_path, 2)
        stack.callback(machines.close)
        here, there = machines.nodes
        for number, node in enumerate(machines.nodes, 1):
            node.address = f"100.64.0.{number}"
            node.call("enroll", node_id=node.node_id, address=node.address, port=4789)
        plain, secret = network(1, "plain"), crypted(2)
        a = task("a", "a", 1, (plain, "10.90.1.2/24"), (secret, "10.90.2.2/24"))
        b = task("b", "b", 1, (plain, "10.90.1.3/24"), (secret, "10.90.2.3/24"))
        peers = [peer(one, node, place) for one, node in ((a, here), (b, there)) for place in (plain, secret)]
        machines.apply(*map(update, (plain, secret, *peers)), complete=True)
        here.attach(a)
        start_vpn(machines, stack)
        there.attach(b)

        for device, address, mtu in (("eth0", "10.90.1.3", 1230), ("eth1", "10.90.2.3", 1146)):
            for node, one in ((here, a), (there, b)):
                show = f"ip link show {device}"
                wait_until(lambda: f"mtu {mtu} " in node.inside(one, show), f"an MTU of {mtu}")  # noqa: B023
            wait_until(lambda: here.pings(a, f"-s {mtu - 28} {address}"), f"an answer of {address}")  # noqa: B023
        for node in machines.nodes:
            names, values = (line.split() for line in node.sh("grep ^Ip: /proc/net/snmp").splitlines())
            assert values[names.index("FragCreates")] == "0"
