"""`flota node add` over real SSH, on machines that already run flota. `make vm-test` covers package installation."""

from collections.abc import Callable
from pathlib import Path

import pytest

from flota.lab import Lab
from tests.cluster.daemon.laptop import laptop_on

pytestmark = [pytest.mark.slow, pytest.mark.needs("sshd", "ssh")]

WALL = """nft 'add table inet wall; add chain inet wall in { type filter hook input priority 0; policy drop; };
add rule inet wall in iif lo accept; add rule inet wall in ct state established,related accept;
add rule inet wall in meta l4proto { icmp, icmpv6 } accept; add rule inet wall in tcp dport 2222 accept'"""


@pytest.mark.parametrize("encrypts", [True, False])
def test_the_printed_firewall_rules_are_sufficient(
    make_lab: Callable[..., Lab], tmp_path: Path, encrypts: bool
) -> None:
    lab = make_lab(managers=1, workers=1, swarm=False)
    m1, w1 = lab.nodes.values()
    for node in (m1, w1):
        node.exec(["sh", "-c", WALL])
    m1.exec(["nft", "add rule inet wall in tcp dport 2377 accept"])
    with laptop_on(m1, tmp_path, [m1, w1]) as laptop:
        laptop.flota("node", "add", "--init", *([] if encrypts else ["--no-encrypt-networks"]), "m1")
        section = laptop.refusal("node", "add", "--manager", "w1").partition("\nOn w1 ")[2]
        w1.exec(["sh", "-ec", next(line for line in section.splitlines() if "dport { 2377 }" in line)])
        said = laptop.refusal("node", "add", "w1")
        headline, *sections = said.split("\nOn ")
        assert headline.startswith("flota: a firewall keeps nodes apart"), said
        for node, other, section in zip((m1, w1), (w1, m1), sections, strict=True):
            title, _, commands = section.partition("\n")
            assert title == f"{node.name} ({node.name}), allow:"
            plain = (f"# TCP 7946, 7954-7961 from {other.address}\n", f"# UDP 4789, 51820-51821 from {other.address}\n")
            for expected in ("# UDP 51822 from any address\n", 'iifname "fl-wg_*" accept') if encrypts else plain:
                assert expected in commands
            node.exec(["sh", "-ec", commands])
        assert laptop.flota("node", "add", "w1").endswith("the network between all 2 nodes works")
