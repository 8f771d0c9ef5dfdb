"""The scenario `flows`: the short history of tests/storm/flows.py, on three stock machines.

The checker and flota's command line run outside the emulation. `StockLab` gives the machines the interface of a lab.
"""

import math
import shlex
import signal
import subprocess
import sys
import threading
from pathlib import Path

from tests.cluster.swarm import LabSwarm
from tests.storm import checks, flow_programs, flows
from tests.storm.record import now
from tests.vm.debian import Wrong, package, run
from tests.vm.machines import IN_NETWORK, Machines
from tests.vm.stock import form, prepare
from tests.vm.stock_machines import LIMIT, StockMachine, booted, make_disks

_ISOLATION = """table bridge isolation {
    chain forward { type filter hook forward priority 0; iifname NODE drop; oifname NODE drop; }
}"""


class StockNode:
    def __init__(self, machine: StockMachine, records: Path) -> None:
        self.machine, self.name, self.host, self._records = machine, machine.name, machine.host, records

    def exec(self, argv: list[str], check: bool = True) -> subprocess.CompletedProcess[str]:
        try:
            output = self.machine.flota(shlex.join(argv[1:])) if argv[0] == "flota" else self.machine.inside(*argv)
        except Wrong as wrong:
            if check:
                raise
            return subprocess.CompletedProcess(argv, 1, "", str(wrong))
        return subprocess.CompletedProcess(argv, 0, output, "")

    def follow_records(self) -> None:
        """Append the machine's new records to the file here, until its connection ends."""
        threading.Thread(target=self._copy_records, daemon=True).start()

    def _copy_records(self) -> None:
        # The line with the shortest delay gives the difference between the clocks.
        offset = math.inf
        with self.machine.started("tail", "-fn0", str(self._records)) as tail, self._records.open("a", 1) as file:
            for line in (line for line in tail.stdout if line.endswith("\n")):
                at, rest = line.split(" ", 1)
                offset = min(offset, now() - float(at))
                file.write(f"{float(at) + offset} {rest}")


class StockLab:
    def __init__(self, machines: list[StockMachine], records: Path) -> None:
        self.nodes = {machine.name: StockNode(machine, records) for machine in machines}

    def kill(self, name: str) -> None:
        """Reset the machine, and cut it off from the others until `start`."""
        self.nodes[name].machine.sh("sync; setsid -f sh -c 'sleep 5; echo b >/proc/sysrq-trigger' >/dev/null 2>&1")
        run(*IN_NETWORK, "nft", _ISOLATION.replace("NODE", name))

    def start(self, name: str) -> None:
        self.nodes[name].machine.connect()
        self.nodes[name].follow_records()
        run(*IN_NETWORK, "nft", "delete table bridge isolation")


class StockStorm(flows.FlowStorm):
    timeout, script = LIMIT, flows.SHORT_HISTORY

    def restart_daemon(self, node: StockNode) -> None:
        node.machine.sh("systemctl restart flota")

    def _log_of(self, node: StockNode) -> str:
        return node.machine.sh("journalctl --unit=flota --output=cat")


def main() -> int:
    signal.signal(signal.SIGTERM, signal.default_int_handler)
    with Machines([]) as machines:
        # The machines have a folder at the same path.
        (folder := machines.where / "storm").mkdir()
        program = Path(flow_programs.__file__).read_text().replace("_INTERVAL = 0.2", "_INTERVAL = 2.0")
        inside = folder.relative_to("/")
        tree, file = prepare("trixie", package)
        make_disks(tree, file, {f"{inside}/flow_programs.py": program, f"{inside}/flows": ""}, machines.where)
        with booted(("m1", "w1", "w2"), tree, machines.where) as nodes:
            print(f"Three machines run {nodes[0].sh('uname -sr')}.", flush=True)
            form(nodes, "worker", machines.where / "busybox.tar")
            print("They are a swarm.", flush=True)
            with LabSwarm(StockLab(nodes, folder / "flows")) as swarm:
                for node in swarm.lab.nodes.values():
                    node.follow_records()
                storm = StockStorm(swarm, folder, seed=1)
                storm.run(0, ())
            report, has_passed = checks.report(storm.record, flows.ROWS)
            print(*(node.journal() for node in nodes if not has_passed), report, sep="\n")
    return 0 if has_passed else 1


if __name__ == "__main__":
    sys.exit(main())
