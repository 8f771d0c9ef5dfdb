"""Floating addresses on interfaces, and the effect of their announcements on neighbours. Needs root."""

import json
import sys
from collections.abc import Iterator
from uuid import uuid4

import pytest

from tests.cluster.overlay.machines import run
from tests.cluster.waiting import wait_until

V4, V6 = "10.9.0.9", "fd09::9"
WRONG, RIGHT = "02:00:00:00:00:99", "02:00:00:00:00:01"


@pytest.fixture
def node() -> Iterator[tuple[str, str]]:
    """The namespaces of a node and of its neighbour."""
    node, neighbour = (f"{name}-{uuid4().hex[:8]}" for name in ("holder", "beside"))
    for name in (node, neighbour):
        run("ip", "netns", "add", name)
    try:
        link = ["link", "add", "eth0", "address", RIGHT, "type", "veth", "peer", "name", "eth0", "netns", neighbour]
        run("ip", "-n", node, *link)
        for number, name in enumerate((node, neighbour), 1):
            run("ip", "-n", name, "address", "add", f"10.9.0.{number}/24", "dev", "eth0")
            run("ip", "-n", name, "address", "add", f"fd09::{number}/64", "dev", "eth0", "nodad")
            run("ip", "-n", name, "link", "set", "eth0", "up")
        yield node, neighbour
    finally:
        for name in (node, neighbour):
            run("ip", "netns", "delete", name)


def do(node: str, what: str) -> str:
    imports = (
        "import subprocess; from flota.overlay.kernel import announcements; "
        "from flota.overlay.ingress import floating_addresses as kernel"
    )
    script = f"{imports}; print({what})"
    return run("ip", "netns", "exec", node, sys.executable, "-c", script).strip()


def has(node: str) -> set[str]:
    links = json.loads(run("ip", "-n", node, "-json", "address", "show", "dev", "eth0"))
    return {one["local"] for one in links[0]["addr_info"]} & {V4, V6}


def test_addresses_are_announced_and_expire_unless_renewed(node: tuple[str, str]) -> None:
    holder, neighbour = node
    assert do(holder, "kernel.subnets()") == "['10.9.0.0/24', 'fd09::/64']"
    for ip in (V4, V6):
        run("ip", "-n", neighbour, "neighbour", "replace", ip, "lladdr", WRONG, "dev", "eth0", "nud", "stale")
    wanted = [f"{V4}/24", f"{V6}/64"]
    # The addresses expire quickly, so list them in the same process.
    poll = "subprocess.check_output(['ip', 'address', 'show', 'dev', 'eth0'], text=True)"
    places, _, there = do(holder, f"kernel.hold([*{wanted}, '192.168.1.1/24']), '|', {poll}").partition("|")
    assert str(dict.fromkeys(wanted, "eth0")) in places
    assert f"{V4}/32" in there
    assert f"{V6}/128" in there
    assert do(holder, "kernel.subnets()") == "['10.9.0.0/24', 'fd09::/64']"

    def known() -> set[str]:
        entries = json.loads(run("ip", "-n", neighbour, "-json", "neighbour", "show", "dev", "eth0"))
        return {one["lladdr"] for one in entries if one["dst"] in (V4, V6)}

    def announced() -> bool:
        # Linux ignores a neighbour update within a second of the previous one, so repeat the announcement.
        do(holder, f"[announcements.announce(one, 'eth0') for one in {wanted}]")
        return known() == {RIGHT}

    wait_until(announced, "the neighbour knows who has the addresses now")
    wait_until(lambda: not has(holder), "the kernel takes away what nobody renews")
    assert V4 not in do(holder, f"kernel.hold({wanted}), kernel.hold([]), {poll}").partition("}, {}, ")[2]
