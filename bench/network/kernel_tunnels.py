"""What the tunnels cost with the kernel's WireGuard, on two emulated stock machines.

    python -m bench.network.kernel_tunnels [--tasks 20] [--age 180] [--idle 60] [--rounds 5]

Needs root, and an otherwise idle host. Boots the machines of `make stock-test`, and switches their swarm between
`--node-tunnels always` and `required`. Measures the busy share of each idle machine's processor, and then one TCP
stream between tasks on the two machines. QEMU emulates the processors, which have no AVX, and the network cards. So
only the figures of one run can be compared, and none is that of real hardware.
"""

import argparse
import json
import os
import statistics
import time
from concurrent.futures import ThreadPoolExecutor
from functools import partial

from tests.vm.debian import package
from tests.vm.load_balancing import CLIENT, IDLE, NETWORK, SERVER, SERVICE, pair, paths
from tests.vm.machines import Machines
from tests.vm.stock import form, prepare
from tests.vm.stock_checks import same, until
from tests.vm.stock_machines import LIMIT, StockMachine

_POLICIES = {"tunnels": "always", "clear text": "required"}
# Seconds until the handshakes and keepalives of a changed policy are over.
_SETTLE = 35


def start_tasks(manager: StockMachine, count: int) -> None:
    """Start the two ends of the stream, and `count` idle tasks behind a published port."""
    for line in (NETWORK, f"{CLIENT} busybox {IDLE}", f"{SERVER} busybox {IDLE}"):
        manager.flota(line)
    manager.flota(f"{SERVICE} --name idle --replicas {count} --publish 8080:80 busybox httpd -f")
    replicas = partial(manager.flota, "service ls --filter name=idle --format {{.Replicas}}")
    until("the tasks run", lambda: replicas() == f"{count}/{count}")


def busy_share(node: StockMachine, seconds: int) -> float:
    """Return the share of the machine's one processor that is in use during the next seconds (proc_uptime(5))."""
    script = f"cat /proc/uptime; sleep {seconds}; cat /proc/uptime"
    began, idle_before, ended, idle = map(float, node.inside("sh", "-ec", script, limit=seconds + LIMIT).split())
    return 1 - (idle - idle_before) / (ended - began)


def report(manager: StockMachine, worker: StockMachine, options: argparse.Namespace) -> None:
    nodes = manager, worker
    same("WireGuard", manager.flota("node inspect --format {{.Description.WireGuard}} m1 w1").split(), ["kernel"] * 2)
    print(f"EMULATED: {manager.sh('uname -sr')} with its WireGuard, {options.tasks} idle tasks", flush=True)
    start_tasks(manager, options.tasks)
    stream = paths(manager, worker)["a task's address"]
    time.sleep(max(0, options.age - _SETTLE))
    for name, policy in _POLICIES.items():
        manager.flota(f"swarm update --node-tunnels {policy}")
        time.sleep(_SETTLE)
        with ThreadPoolExecutor() as threads:
            shares = threads.map(partial(busy_share, seconds=options.idle), nodes)
        idle = ", ".join(f"{node.name} {share:.1%}" for node, share in zip(nodes, shares, strict=True))
        rates = [1000 * json.loads(stream())["gbit_s"] for _ in range(options.rounds)]
        rate = f"{statistics.median(rates):.0f} Mbit/s ({min(rates):.0f} to {max(rates):.0f})"
        print(f"{name}: {rate}; idle, of an emulated processor: {idle}", flush=True)
    print(f"the host: {os.cpu_count()} processors, load {', '.join(f'{value:.1f}' for value in os.getloadavg())}")


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--tasks", type=int, default=20, help="idle tasks on both machines together (default 20)")
    parser.add_argument("--age", type=int, default=180, help="their age in seconds at the first reading (default 180)")
    parser.add_argument("--idle", type=int, default=60, help="the seconds of an idle reading (default 60)")
    parser.add_argument("--rounds", type=int, default=5, help="readings of the stream (default 5)")
    options = parser.parse_args()
    # The machines' files get their modes from this process.
    os.umask(0o022)
    tree, file = prepare("trixie", package)
    with Machines([]) as machines, pair(("m1", "w1"), tree, file, machines.where / "flota") as (manager, worker):
        form([manager, worker], "worker", machines.where / "busybox.tar")
        report(manager, worker, options)


if __name__ == "__main__":
    main()
