"""Black-box checks on two stock machines, for behaviour that labs cannot test. A check's docstring is its title."""

import re
import shlex
import socket
import struct
import subprocess
from collections.abc import Callable, Iterator
from contextlib import ExitStack, contextmanager
from dataclasses import dataclass
from functools import partial

from tests.vm.adding import expect
from tests.vm.debian import Transcript, Wrong, package, run, wait
from tests.vm.machines import IN_NETWORK, Client
from tests.vm.stock_machines import LIMIT, REPLACEABLE, StockMachine

HOST = "web.example.test"
MIB = 1 << 20
TUNNEL_PORT = 51822
CONFINED = "flota-default (enforce)"
SERVER = """mkdir -p /www/cgi-bin; cd /www; echo "page of $NODE" >index.html
printf '%s\\n' '#!/bin/sh' 'echo Content-Type: text/plain; echo' 'while echo tick; do sleep 5; done' >cgi-bin/stream
chmod +x cgi-bin/stream; exec httpd -f"""
WEB = (
    f"--name web --mode global --init --publish 8080:80 --route {HOST} --network private "
    "--env NODE={{.Node.Hostname}} --limit-memory 64m --reserve-memory 16m --limit-cpu 0.9 --limit-pids 100 "
    "--reserve-cpu 0.25 "
    f"--health-cmd true --health-interval 10s --health-timeout 2m busybox sh -c {shlex.quote(SERVER)}"
)
# Allocates 900 MiB. Zeros would not do: since Linux 6.12, the kernel reclaims huge pages that hold only zeros.
# BusyBox's awk copies a string at each assignment. A concatenation would touch three times as many pages.
LEAK = "awk 'BEGIN { s = 1; for (n = 0; n < 20; n++) s = s s; for (n = 0; n < 900; n++) kept[n] = s }'"
# Shell expressions: the process of `web` on a node, and the control group of a process.
SERVER_PID = "$(pgrep -ox httpd)"
GROUP_OF = "/sys/fs/cgroup$(cut -d: -f3 /proc/{}/cgroup)"


@dataclass
class StockSwarm:
    transcript: Transcript
    client: Client
    manager: StockMachine
    worker: StockMachine

    @property
    def nodes(self) -> tuple[StockMachine, StockMachine]:
        return self.manager, self.worker

    def flota(self, line: str) -> str:
        return self.manager.flota(line)

    def execute(self, node: StockMachine, command: str) -> str:
        """Run a command in the node's task of `web`, until it succeeds: on a busy host, a node's session may break."""
        task = self.flota(f"service ps --quiet --filter desired-state=running --filter node={node.name} web")
        outputs: list[str] = []

        def attempt() -> bool:
            outputs.append(self.flota(f"exec {task} {command}"))
            return True

        until(f"exec on {node.name}", attempt)
        return outputs[0]

    @contextmanager
    def undisturbed(self, *nodes: StockMachine) -> Iterator[None]:
        """During the block, these nodes must answer every request and keep their container."""
        before = [node.sh(f"echo {SERVER_PID}") for node in nodes]
        with self.client.asking(self.transcript, urls(*nodes), HOST, slowness=50):
            yield
        same("the processes of web", [node.sh(f"echo {SERVER_PID}") for node in nodes], before)


def urls(*nodes: StockMachine) -> list[str]:
    """The published port and the route of each node."""
    return [f"http://{node.address}:{port}/" for node in nodes for port in (8080, 80)]


def curl(*addresses: str, host: str = HOST, limit: int = 30) -> list[str]:
    return [*IN_NETWORK, "curl", "-fsSN", "--fail-early", "--noproxy", "*", f"-m{limit}", f"-HHost: {host}", *addresses]


def fetch(*addresses: str, host: str = HOST) -> str:
    return run(*curl(*addresses, host=host))


def until(what: str, check: Callable[[], object]) -> None:
    """Like `wait`, with pauses that leave the emulated machines time to work."""
    wait(what, lambda: bool(check()), LIMIT, pause=1.5)


def same(what: str, found: object, wanted: object) -> None:
    if found != wanted:
        raise Wrong(f"{what}: expected {wanted!r}, found {found!r}")


def deployment(swarm: StockSwarm) -> None:
    """The published port and the route of each node reach the tasks on both."""
    swarm.flota("network create --opt encrypted private")
    swarm.flota(f"service create --detach --no-resolve-image {WEB}")
    _wait_for_pages(swarm)


def _wait_for_pages(swarm: StockSwarm) -> None:
    def has_both(url: str) -> bool:
        return set(fetch(*[url] * 6).splitlines()) == {f"page of {node.name}" for node in swarm.nodes}

    for url in urls(*swarm.nodes):
        until(f"both tasks answer at {url}", partial(has_both, url))


def confinement(swarm: StockSwarm) -> None:
    """AppArmor confines containers and `exec`."""
    for node in swarm.nodes:
        same(f"the AppArmor profile of web on {node.name}", node.sh(f"cat /proc/{SERVER_PID}/attr/current"), CONFINED)
    same("the AppArmor profile of exec", swarm.execute(swarm.worker, "cat /proc/self/attr/current"), CONFINED)


def encryption(swarm: StockSwarm) -> None:
    """The kernel's WireGuard carries an encrypted network, and all other traffic between the nodes."""
    same("WireGuard", swarm.flota("node inspect --format {{.Description.WireGuard}} m1 w1").split(), ["kernel"] * 2)
    script = (
        "for n in $(seq 30); do printf 'GET /?confidential HTTP/1.0\\n\\n' | nc web 80 | grep 'of w1' && break; done"
    )
    expect(swarm.execute(swarm.manager, shlex.join(["sh", "-c", script])), "page of w1")
    # The client's own connections carry the pages too, so the capture is reduced to the nodes' packets.
    packets = swarm.worker.packets.read_bytes()
    between = b"".join(packets_between(packets, swarm.manager.address, swarm.worker.address))
    same("the client's pages are in the capture", b"page of w1" in packets, True)
    same("the tunnel's packets are in the capture", struct.pack("!HH", TUNNEL_PORT, TUNNEL_PORT) in between, True)
    same("a page is readable between the nodes", b"page of" in between, False)
    same("the encrypted network's requests are readable on the wire", b"confidential" in packets, False)


def packets_between(capture: bytes, one: str, other: str) -> Iterator[bytes]:
    """Yield the Ethernet frames of a pcap-savefile(5) whose IPv4 source and destination are the two addresses."""
    first, second, place = socket.inet_aton(one), socket.inet_aton(other), 24
    while place + 16 <= len(capture):
        [size] = struct.unpack_from("=I", capture, place + 8)
        frame = capture[place + 16 : place + 16 + size]
        # QEMU 7.2 dumps a tap device's virtio header before the frame, so the addresses have no fixed offset.
        if first + second in frame[:64] or second + first in frame[:64]:
            yield frame
        place += 16 + size


def limits(swarm: StockSwarm) -> None:
    """Limits and memory protection are set under cgroup v2, also after a reload of systemd."""
    swarm.worker.sh("systemctl daemon-reload")
    task = GROUP_OF.format(SERVER_PID)
    wanted = {
        f"{task}/memory.max": 64 * MIB, f"{task}/memory.low": 16 * MIB, f"{task}/cpu.max": "90000 100000",
        f"{task}/pids.max": 100, "flota/memory.low": 16 * MIB,
        "system.slice/memory.min": 160 * MIB, "system.slice/flota.service/memory.min": 160 * MIB,
    }  # fmt: skip
    found = swarm.worker.sh(f"cd /sys/fs/cgroup; cat {' '.join(wanted)}").splitlines()
    for (file, value), line in zip(wanted.items(), found, strict=True):
        same(file, line, str(value))


def leaks(swarm: StockSwarm) -> None:
    """A task that leaks is killed, at its own limit or the node's, although swap is free. Its neighbour is not."""

    def outcome(name: str) -> str:
        shown = swarm.flota(f"service ps --no-trunc --format '{{{{.CurrentState}}}} {{{{.Error}}}}' {name}")
        return shown if shown.startswith(("Failed", "Complete", "Rejected")) else ""

    once = "service create --detach --no-resolve-image --restart-condition none --constraint node.role==manager"
    with swarm.undisturbed(*swarm.nodes):
        for name, flags, cause in (
            ("limited", "--limit-memory 16m", "its own limit"),
            ("leak", "", "the node was full"),
        ):
            swarm.flota(f"{once} --name {name} {flags} busybox {LEAK}")
            until(f"{name} ends", partial(outcome, name))
            same(f"{name} ({outcome(name)}) names its cause", f"out of memory: {cause}" in outcome(name), True)
    swarm.flota("service rm limited leak")


def route_changes(swarm: StockSwarm, count: int = 3) -> None:
    """Changes of routes keep open connections. Every HAProxy has a memory limit, and is killed before the daemon."""
    node, visitors = swarm.manager, []

    def current_proxies() -> set[str]:
        show = "grep -qsx 0 /proc/$pid/oom_score_adj && echo $pid || true"
        return set(node.sh(f"for pid in $(pgrep -x haproxy); do {show}; done").split())

    def replaced(proxies: set[str]) -> set[str]:
        return proxies - current_proxies()

    with ExitStack() as stack:
        for number in range(1, count + 1):
            command = curl(f"http://{node.address}/cgi-bin/stream", limit=3 * LIMIT)
            visitors.append(stack.enter_context(subprocess.Popen(command, stdout=subprocess.PIPE, text=True)))
            stack.callback(visitors[-1].kill)
            same("the stream's first line", next(iter(visitors[-1].stdout or ()), ""), "tick\n")
            serving = current_proxies()
            # A route with a timeout needs a new process.
            swarm.flota(f"service update --detach --route-add c{number}.{HOST},timeout={10 + number}m web")
            until("the new route answers", partial(fetch, f"http://{node.address}/", host=f"c{number}.{HOST}"))
            # Otherwise, one slow start could take up two changes.
            until("the stream's HAProxy is replaced", partial(replaced, serving))
        # Check only the newest connections, because a node stops its oldest replaced HAProxy processes.
        visitors = visitors[-3:]
        show = f"echo $(cat {GROUP_OF.format('$pid')}/memory.max /proc/$pid/oom_score_adj)"
        proxies = [line.split() for line in node.sh(f"for pid in $(pgrep -x haproxy); do {show}; done").splitlines()]
        if len(proxies) <= len(visitors) or any(limit == "max" or int(score) < 0 for limit, score in proxies):
            raise Wrong(f"the HAProxy processes have these limits and OOM scores: {proxies}")
        same("connections that have ended", [one.args for one in visitors if one.poll() is not None], [])
        node_memory(swarm)


def many_route_changes(swarm: StockSwarm) -> None:
    """After 100 changes of routes, each under a new open connection, the nodes still fit into their reserves."""
    route_changes(swarm, 100)


def node_memory(swarm: StockSwarm) -> None:
    """An idle node fits into the memory that it reserves for the system."""
    for node in swarm.nodes:
        limit = int(node.sh("cat /sys/fs/cgroup/flota/memory.max")) // MIB
        info = {name: int(size) >> 10 for name, size in re.findall(r"(\w+): +(\d+)", node.sh("cat /proc/meminfo"))}
        reserve, used = info["MemTotal"] - limit, info["AnonPages"]
        pids = "$(cat system.slice/flota.service/cgroup.procs flota-helpers/*/cgroup.procs)"
        own = node.sh(f"cd /sys/fs/cgroup; for pid in {pids}; do cat /proc/$pid/smaps_rollup || true; done")
        flota = sum(map(int, re.findall(r"^(?:Swap)?Pss: +(\d+)", own, re.MULTILINE))) >> 10
        swarm.transcript.say(
            f"  {node.name}: {info['MemAvailable']} of {info['MemTotal']} MiB are available; flota uses {flota} (PSS); "
            f"all processes have allocated {used}, and the reserve is {reserve}"
        )
        if used > reserve:
            raise Wrong(f"the processes of {node.name} exceed its reserve")


def daemon_restart(swarm: StockSwarm) -> None:
    """A restart of the worker's daemon stops no container, and loses no request."""
    with swarm.undisturbed(*swarm.nodes):
        swarm.worker.sh("systemctl restart flota")
        same("the output of exec", swarm.execute(swarm.worker, "echo yes"), "yes")


def host_changes(swarm: StockSwarm) -> None:
    """The worker repairs an unloaded AppArmor profile and lowered sysctls, and starts a replaced HAProxy."""
    node = swarm.worker
    with swarm.undisturbed(*swarm.nodes):
        node.sh("""
            printf flota-default >/sys/kernel/security/apparmor/.remove
            sysctl -qw net.netfilter.nf_conntrack_max=8192 fs.inotify.max_user_instances=128
            cd /usr/sbin; cp haproxy haproxy.new; mv haproxy.new haproxy
        """)
        read = "sysctl -n net.netfilter.nf_conntrack_max fs.inotify.max_user_instances"
        until("the sysctls are raised", lambda: node.sh(read).split() == ["65536", "8192"])
        _wait_for_new_proxy(node)
        same("the AppArmor profile of exec", swarm.execute(node, "cat /proc/self/attr/current"), CONFINED)
        until("the unconfined container is a problem", lambda: "unconfined" in _status(swarm))


def _status(swarm: StockSwarm) -> str:
    try:
        return swarm.flota("status")
    except Wrong as wrong:
        return str(wrong)


def _wait_for_new_proxy(node: StockMachine) -> None:
    mapped = "grep /usr/ /proc/$(pgrep -nx haproxy)/maps"
    until(f"{node.name} runs the new HAProxy", lambda: "(deleted)" not in node.sh(mapped))


def reboot(swarm: StockSwarm) -> None:
    """`node reboot` of the worker loses no request to the manager, and the worker serves again."""
    boot_id = "cat /proc/sys/kernel/random/boot_id"
    before = swarm.worker.sh(boot_id)
    with swarm.undisturbed(swarm.manager):
        swarm.manager.flota("node reboot w1", limit=2 * LIMIT)
    swarm.worker.connect()
    same("the worker has booted", swarm.worker.sh(boot_id) != before, True)
    _wait_for_pages(swarm)
    confinement(swarm)
    encryption(swarm)
    for node in swarm.nodes:
        same(f"the failed units of {node.name}", node.sh("systemctl list-units --failed --no-legend 'flota*'"), "")


def package_update(swarm: StockSwarm) -> None:
    """apt replaces HAProxy, crun, conmon, AppArmor, the C library and systemd, and no request is lost."""
    install = f"apt-get install -qy --reinstall haproxy crun conmon {' '.join(REPLACEABLE)}"
    with swarm.undisturbed(*swarm.nodes):
        script = f"apt-get update -qq; DEBIAN_FRONTEND=noninteractive {install}; aa-remove-unknown"
        swarm.worker.inside("sh", "-ec", script, limit=4 * LIMIT)
        _wait_for_new_proxy(swarm.worker)
        confinement(swarm)


def upgrade(swarm: StockSwarm) -> None:
    """`flota upgrade` stops no container, and loses no request."""
    file = package()
    with swarm.undisturbed(*swarm.nodes):
        backup = swarm.manager.console.with_suffix(".backup")
        line = f"upgrade --package {file} --backup {backup} --timeout {3 * LIMIT}s"
        swarm.transcript.say(swarm.manager.flota(line, limit=6 * LIMIT))
    for node in swarm.nodes:
        same(f"the release of {node.name}", node.sh("readlink /usr/lib/flota/current"), file.name.split("_")[1])


ALL = (confinement, encryption, limits, node_memory, route_changes, leaks, daemon_restart, host_changes, reboot)
