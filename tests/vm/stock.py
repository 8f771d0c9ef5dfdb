"""The scenarios on machines as Debian's installer leaves them (stock_machines.py). Each raises Wrong."""

import re
import time
from collections.abc import Callable, Iterator, Sequence
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager
from functools import partial
from pathlib import Path

from tests.released.versions import PREVIOUS
from tests.vm import stock_checks as checks
from tests.vm import stock_firewall, stock_shares
from tests.vm.adding import bare_laptop, expect, install_commands
from tests.vm.debian import ROOT, Transcript, Wrong, need, package, package_index, released_package, run
from tests.vm.machines import NODES, Machines, Typing
from tests.vm.selections import selections
from tests.vm.stock_checks import StockSwarm, fetch, same, until
from tests.vm.stock_machines import StockMachine, booted, make_disks, stock_tree

# A plausible unit hardening that keeps the daemon from loading an AppArmor profile. Labs have no units or AppArmor.
BUG = {"etc/systemd/system/flota.service.d/bug.conf": "[Service]\nCapabilityBoundingSet=~CAP_MAC_ADMIN\n"}
WRITE_IMAGE = "import sys, pathlib, flota.lab.busybox as b; b.write_archive(pathlib.Path(sys.argv[1]))"


def stock(transcript: Transcript) -> None:
    """The first scenario of `make stock-test`."""

    def checked_package() -> Path:
        # One CPU is idle while the root file system is built, so run apt's solver and prepare `one_machine` now.
        package_index()
        selections(transcript)
        return package()

    with swarm_of_two(transcript, "trixie", checked_package) as swarm:
        perform(swarm, [*checks.ALL, stock_shares.layout, stock_firewall.firewall])


def shares(transcript: Transcript) -> None:
    """Measure how two stacks share the processor and the disk."""
    with swarm_of_two(transcript, "trixie") as swarm:
        perform(swarm, [stock_shares.shares])


def routes(transcript: Transcript) -> None:
    """Measure the nodes' memory before and after many changes of routes."""
    with swarm_of_two(transcript, "trixie") as swarm:
        perform(swarm, [checks.node_memory, checks.many_route_changes])


def flows(transcript: Transcript) -> None:
    """Check open connections and look-ups on Debian's kernel."""
    transcript.say(run("env", "-C", str(ROOT), f"{ROOT}/.venv/bin/python", "-m", "tests.vm.stock_flows"))


def seeded_bug(transcript: Transcript) -> None:
    """Show that `stock` can fail."""
    with swarm_of_two(transcript, "trixie", files=BUG) as swarm:
        try:
            perform(swarm, checks.ALL)
        except Wrong as wrong:
            expect(str(wrong), "AppArmor profile", "unconfined")
            transcript.say(f"  caught: {wrong}")
        else:
            raise Wrong("the seeded bug was not caught")


def debian_12(transcript: Transcript) -> None:
    """Run the checks of `stock` on Debian 12, then the package update check."""
    with swarm_of_two(transcript, "bookworm") as swarm:
        perform(swarm, [*checks.ALL, checks.package_update])


def upgrade(transcript: Transcript) -> None:
    """Machines that ran the latest release keep their tasks, and get this release's protections."""
    with swarm_of_two(transcript, "trixie", partial(released_package, PREVIOUS)) as swarm:
        perform(swarm, [checks.upgrade, checks.confinement, checks.limits, checks.route_changes, checks.node_memory])


def from_laptop(transcript: Transcript) -> None:
    """A user types the commands of install.md on a laptop. The machines install the package themselves."""
    tree, _ = prepare("trixie", lambda: None)
    with Machines([]) as machines:
        laptop, key = bare_laptop(machines)
        ann = partial(Typing(transcript), laptop, user="ann")
        make_disks(tree, None, {"root/.ssh/authorized_keys2": key}, machines.where)
        with booted(("m1", "m2", "m3"), tree, machines.where) as nodes:
            install, add, create = install_commands(*(f"root@{node.address}" for node in nodes))
            ann(install)
            expect(ann(add), "the network between all 3 nodes works")
            transcript.say("# No registry is in reach, so each machine gets a web server with the name nginx.")
            run("tar", "-chf", f"{machines.where}/nginx.tar", "-C", "/", "bin/busybox")
            command = 'CMD ["/bin/busybox", "httpd", "-f", "-h", "/etc"]'
            for node in nodes:
                node.flota(f"image import --change '{command}' {machines.where}/nginx.tar nginx")
            ann(create)
            for node in nodes:
                until(f"{node.name} answers", partial(fetch, f"http://{node.address}:8080/hostname"))
            ready = re.compile("Ready Active (Leader|Reachable)")
            until("three managers are ready", lambda: len(ready.findall(ann(NODES))) == len(nodes))


def managers(transcript: Transcript) -> None:
    """Keep a swarm of three managers busy. Unlike in `from_laptop`, the machines boot with the package."""
    with Machines([]) as machines:
        tree, file = prepare("trixie", package)
        make_disks(tree, file, {}, machines.where)
        with booted(("m1", "m2", "m3"), tree, machines.where) as nodes:
            with step(transcript, "Three managers form a swarm."):
                form(nodes, "manager", machines.where / "busybox.tar")
            with step(transcript, "They stay ready during a deploy and ten minutes of updates."):
                deploy_repeatedly(transcript, nodes, 600)


def deploy_repeatedly(transcript: Transcript, nodes: Sequence[StockMachine], seconds: int) -> None:
    """Create a service, and update it again and again. Raises Wrong if a command fails or a node is marked down."""
    manager = nodes[0]
    since = manager.sh("date +%s")
    end = time.monotonic() + seconds
    server = "busybox httpd -f -h /etc"
    manager.flota(f"service create --quiet --no-resolve-image --name web --replicas 3 --init -p 8080:80 {server}")
    while time.monotonic() < end:
        manager.flota("service update --quiet --force web")
        answers = [fetch(f"http://{node.address}:8080/hostname").strip() for node in nodes]
        transcript.say(f"  updated; answers came from {', '.join(answers)}")
    events = manager.flota(f"events --since {since} --until 0s --filter type=node")
    if "state.new=down" in events:
        raise Wrong(f"nodes were marked down:\n{events}")
    same("the nodes", manager.flota("node ls --format {{.Status}}").split(), ["Ready"] * len(nodes))


def prepare(suite: str, build: Callable[[], Path | None]) -> tuple[Path, Path | None]:
    """Return a machine's files and the package that `build` makes, and install QEMU meanwhile."""
    need({"mmdebstrap": "/usr/bin/mmdebstrap", "dpkg-dev": "/usr/bin/dpkg-scanpackages", "e2fsprogs": "/sbin/mke2fs"})
    with ThreadPoolExecutor() as threads:
        tree = threads.submit(stock_tree, suite)
        need({"qemu-system-x86": "/usr/bin/qemu-system-x86_64", "curl": "/usr/bin/curl"})
        file = build()
        return tree.result(), file


@contextmanager
def swarm_of_two(
    transcript: Transcript, suite: str, build: Callable[[], Path] = package, files: dict[str, str] | None = None
) -> Iterator[StockSwarm]:
    """Run a manager and a worker, with the service `web` on both, during the block."""
    with Machines([]) as machines:
        with step(transcript, f"The package installs on the disk of a machine with {suite}."):
            tree, file = prepare(suite, build)
            make_disks(tree, file, files or {}, machines.where)
        start = time.monotonic()
        with booted(("m1", "w1"), tree, machines.where) as (manager, worker):
            transcript.say(f"# Two machines boot {manager.sh('uname -sr')}.\n  ({time.monotonic() - start:.0f} s)")
            with step(transcript, "Their daemons start, and form a swarm."):
                form([manager, worker], "worker", machines.where / "busybox.tar")
            swarm = StockSwarm(transcript, machines.client, manager, worker)
            perform(swarm, [checks.deployment])
            yield swarm


def form(nodes: Sequence[StockMachine], role: str, image: Path) -> None:
    """Form a swarm on the first node, and join the others in `role`. On a busy host, a command may time out."""
    manager, *others = nodes

    def enter(node: StockMachine, line: str) -> bool:
        state = node.flota("info --format {{.Swarm.LocalNodeState}}")
        if state == "inactive":
            node.flota(line)
        return state == "active"

    run(f"{ROOT}/.venv/bin/python", "-c", WRITE_IMAGE, str(image))
    for node in nodes:
        # Blocks until the boot is complete, which is cheaper than polling.
        node.sh("systemctl is-system-running --wait || true; systemctl is-active flota")
    until("swarm init", partial(enter, manager, "swarm init"))
    token = manager.flota(f"swarm join-token --quiet {role}")
    for node in others:
        until("swarm join", partial(enter, node, f"swarm join --token {token} {manager.address}"))
    for node in nodes:
        until(f"{node.name} loads the image", partial(node.flota, f"image load --input {image}"))


def perform(swarm: StockSwarm, steps: Sequence[Callable[[StockSwarm], None]]) -> None:
    for check in steps:
        with step(swarm.transcript, str(check.__doc__)):
            check(swarm)


@contextmanager
def step(transcript: Transcript, title: str) -> Iterator[None]:
    transcript.say(f"# {title}")
    start = time.monotonic()
    yield
    transcript.say(f"  ({time.monotonic() - start:.0f} s)")
