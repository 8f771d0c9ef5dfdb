"""Faults of the tunnel between two stock machines, with the kernel's WireGuard and the machines' own clocks."""

import shlex
from collections.abc import Iterator
from contextlib import contextmanager
from functools import partial

from tests.vm.debian import Transcript, run, wait
from tests.vm.stock import perform, swarm_of_two
from tests.vm.stock_checks import HOST, SERVER, TUNNEL_PORT, StockSwarm, curl, same, until, urls
from tests.vm.stock_machines import StockMachine

# Seconds for a repair. It takes up to 20 on real machines; WireGuard alone takes two minutes, or an hour.
RECOVERY = 45
# After ten seconds without data, WireGuard sends a last keepalive. After 15, it would begin a handshake.
QUIET = 16
UNUSED_PORT = 21771
ON_MANAGER = (
    "--name web --constraint node.role==manager --init --publish 8080:80 --env NODE={{.Node.Hostname}} "
    f"busybox sh -c {shlex.quote(SERVER)}"
)
# Sets the shell variables `device` and `peer`.
TUNNEL = "device=$(wg show interfaces | grep -o 'fl-wg_[0-9a-f]*'); peer=$(wg show $device peers); "


def tunnels(transcript: Transcript) -> None:
    with swarm_of_two(transcript, "trixie") as swarm:
        same("WireGuard", swarm.flota("node inspect --format {{.Description.WireGuard}} m1 w1").split(), ["kernel"] * 2)
        perform(swarm, [wrong_ports, update_behind_a_firewall, clock_set_back])


def wrong_ports(swarm: StockSwarm) -> None:
    """Both ends have learned wrong ports, and the tunnel recovers."""
    manager, worker = swarm.nodes
    # The end of an old session would repair the tunnel too.
    _begin_session(worker)
    # A packet that arrived meanwhile would correct the port.
    with _firewall(manager), _firewall(worker):
        for node, other in ((manager, worker), (worker, manager)):
            node.sh(f"{TUNNEL}wg set $device peer $peer endpoint {other.address}:{UNUSED_PORT}")
    _recovers(swarm, manager, {"m1", "w1"})


def update_behind_a_firewall(swarm: StockSwarm) -> None:
    """A firewall cuts the worker's tunnel, an update follows, and no request to the manager fails."""
    manager, worker = swarm.nodes
    tasks = partial(swarm.flota, "service ps --quiet --filter desired-state=running web")
    before = set(tasks().split())
    with _firewall(worker):
        _recovers(swarm, manager, {"m1"})
        with swarm.client.asking(swarm.transcript, urls(manager), HOST, slowness=10):
            swarm.flota("service update --quiet --no-resolve-image --update-order start-first --env-add V=2 web")
            same("the nodes that answer", _answering(manager, limit=30), {"m1"})
        same("the new tasks", len(set(tasks().split()) - before), 2)
    _recovers(swarm, manager, {"m1", "w1"})


def clock_set_back(swarm: StockSwarm) -> None:
    """The worker's clock is set back by an hour, and its idle tunnel opens again."""
    worker = swarm.worker
    # The manager must have nothing to send, because a handshake that it begins would succeed.
    swarm.flota("service rm web")
    worker.sh("date --set='+1 hour'")
    _begin_session(worker)
    counts = f"{TUNNEL}wg show $device transfer; sleep {QUIET}; wg show $device transfer"
    until("the tunnel is idle", lambda: len(set(worker.sh(counts).splitlines())) == 1)
    worker.sh("date --set='-1 hour'")
    _end_session(worker)
    swarm.flota(f"service create --detach --no-resolve-image {ON_MANAGER}")
    until("the task answers on its node", lambda: _answering(swarm.manager) == {"m1"})
    _recovers(swarm, worker, {"m1"})


@contextmanager
def _firewall(node: StockMachine) -> Iterator[None]:
    """Drop the tunnel's packets to the node during the block."""
    chain = f"chain input {{ type filter hook input priority 0; udp dport {TUNNEL_PORT} drop; }}"
    node.inside("nft", f"table inet own {{ {chain}; }}")
    try:
        yield
    finally:
        node.inside("nft", "delete table inet own")


def _end_session(node: StockMachine) -> None:
    """Make the node forget its session, as after three minutes without traffic. Its worker adds the peer again."""
    node.sh(f"{TUNNEL}wg set $device peer $peer remove")


def _begin_session(node: StockMachine) -> None:
    _end_session(node)
    until(f"{node.name} begins a session", partial(node.sh, f"{TUNNEL}wg show $device latest-handshakes | grep -vw 0$"))


def _answering(node: StockMachine, limit: int = 3) -> set[str]:
    """Return the nodes whose tasks answer at the node's published port. Raises Wrong if a request fails."""
    pages = run(*curl(*[f"http://{node.address}:8080/"] * 6, limit=limit))
    return {page.removeprefix("page of ") for page in pages.splitlines()}


def _recovers(swarm: StockSwarm, node: StockMachine, expected: set[str]) -> None:
    what = f"the port of {node.name} answers from {' and '.join(sorted(expected))}"
    seconds = wait(what, lambda: _answering(node) == expected, RECOVERY, pause=1)
    swarm.transcript.say(f"  after {seconds:.0f} s, {what}")
