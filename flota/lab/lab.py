"""A lab: a whole cluster on one machine. Each node has namespaces, an address, a hostname, /run and cgroups of its own.

    with Lab.up("lab", managers=3, workers=2) as lab:
        lab.nodes["m1"].flota("service", "ls")
        lab.kill("m1")

Everything a lab makes can be found again from its name, so `Lab.find(name).down()` cleans up after any crash. Until
`up` has returned, the death of its process is the death of the lab's processes.
"""

import asyncio
import os
import shutil
import signal
import subprocess
import sys
import tempfile
from collections.abc import Callable, Collection, Iterator, Sequence
from contextlib import contextmanager, suppress
from dataclasses import replace
from functools import partial
from pathlib import Path
from types import TracebackType
from typing import TYPE_CHECKING

from flota.base import blocking_programs
from flota.lab import busybox, cgroups, layout, machine, network, routers
from flota.lab.errors import LabError, NoSuchLab
from flota.lab.init import Boot
from flota.lab.sites import HOME, Site, ports_of
from flota.worker.runtime import cgroup_tuning

if TYPE_CHECKING:
    from flota.lab.swarm_setup import Member

# Begins to make the machine of that name.
BootMachine = Callable[[str, Boot], machine.Booting]
# Of a node's log, in the note of an error.
_LAST_LINES = 20


def _ignore(line: str) -> None:
    pass


class LabNode:
    """One node, up or down."""

    def __init__(self, lab: str, name: str, address: str, site: Site | None = None) -> None:
        self._lab = lab
        self.name = name
        self.site = site
        # What it advertises, and what its interface has: they differ behind a 1:1 NAT.
        self.address = address
        self.local_address = site.local_address(name) if site else address
        self.ipv6_address = layout.ipv6_of(address)

    @property
    def pid(self) -> int:
        """Its process 1. Raises LabError when it is down."""
        pid = machine.find(self._lab).get(self.name)
        if pid is None:
            raise LabError(f"node {self.name} of lab {self._lab} is down (flota lab start {self.name} boots it)")
        return pid

    @property
    def running(self) -> bool:
        """Whether it has power."""
        return self.name in machine.find(self._lab)

    @property
    def run_directory(self) -> Path:
        """Its /run, as seen from outside."""
        return layout.run_directory(self._lab) / self.name / "run"

    @property
    def disk(self) -> Path:
        """What of it survives its death: the daemon's state directory `flota`, the daemon's `log`."""
        return layout.disk(self._lab, self.name)

    @property
    def daemon(self) -> str:
        """The process id of its daemon, as the node has it; empty while there is none."""
        with suppress(OSError):
            return (self.run_directory / "flota/daemon.lock").read_text().strip()
        return ""

    def last_words(self) -> str:
        """The end of its daemon's log."""
        try:
            return "\n".join((self.disk / "log").read_text(errors="replace").splitlines()[-_LAST_LINES:])
        except FileNotFoundError:
            return ""

    @property
    def host(self) -> str:
        """unix:///… of the daemon's socket, as seen from outside."""
        return f"unix://{self.run_directory}/flota/flota.sock"

    def environment(self) -> dict[str, str]:
        """FLOTA_HOST and DOCKER_HOST that point at this node from outside."""
        return {"FLOTA_HOST": self.host, "DOCKER_HOST": f"unix://{self.run_directory}/flota/docker.sock"}

    def exec(
        self, argv: Sequence[str], *, check: bool = True, input: str | None = None, timeout: float | None = 180
    ) -> subprocess.CompletedProcess[str]:
        """Run a command inside, its output caught. Raises LabError with the output when `check` and it failed."""
        try:
            done = self.run(argv, input, timeout)
        except subprocess.TimeoutExpired:
            raise LabError(f"{self.name}: {' '.join(argv)}: no end after {timeout} s") from None
        if check and done.returncode:
            told = (done.stderr + done.stdout).strip()
            raise LabError(f"{self.name}: {' '.join(argv)}: exit status {done.returncode}: {told}")
        return done

    def run(self, argv: Sequence[str], input: str | None, timeout: float | None) -> subprocess.CompletedProcess[str]:
        """Run a command inside, however it ends. Raises TimeoutExpired, and then it is killed."""
        process = subprocess.Popen(
            machine.entering(self.pid, argv),
            stdin=subprocess.DEVNULL if input is None else subprocess.PIPE,
            stdout=subprocess.PIPE,
            stderr=subprocess.PIPE,
            text=True,
            env=self.variables(),
            start_new_session=True,
        )
        try:
            output, errors = process.communicate(input, timeout)
        finally:
            if process.poll() is None:
                with suppress(ProcessLookupError):
                    os.killpg(process.pid, signal.SIGKILL)
                process.communicate()
        return subprocess.CompletedProcess(argv, process.returncode, output, errors)

    def variables(self) -> dict[str, str]:
        """The environment of commands inside."""
        return machine.environment(layout.interpreter(self.disk))

    def flota(self, *argv: str, check: bool = True, timeout: float | None = 180) -> str:
        """Run `flota …` inside; gives its standard output."""
        return self.exec(["flota", *argv], check=check, timeout=timeout).stdout


class Lab:
    """One lab. All methods block; in async code call them with asyncio.to_thread."""

    def __init__(self, name: str, plan: layout.Plan | None) -> None:
        self.name = name
        self.plan = plan
        addresses = plan.addresses() if plan else {}
        self.sites = plan.sites if plan else []
        site_of = {node: site for site in self.sites for node in site.nodes}
        self.nodes = {node: LabNode(name, node, address, site_of.get(node)) for node, address in addresses.items()}

    @classmethod
    def up(
        cls,
        name: str = "lab",
        managers: int = 3,
        workers: int = 2,
        load: Sequence[Path] = (),
        swarm: bool = True,
        *,
        command: Sequence[str] = (),
        heartbeat: float = 0,
        subnet: str = "",
        sites: Sequence[str] = (),
        furnish: Callable[[Path], None] | None = None,
        forked: bool = False,
        say: Callable[[str], None] = _ignore,
    ) -> "Lab":
        """Boot the nodes m1…, w1… and, with `swarm`, make them one cluster with every node READY.

        `load` are images for every node, beside busybox:latest. `command` runs on each node in place of flota's
        daemon; there are neither images nor a swarm then. `heartbeat` is the swarm's period in seconds, 0 its own
        default: a node that misses three is DOWN. `subnet` is a /24 of 198.18.0.0/15, by default a free one.
        `sites` put nodes on an Internet of the lab's own instead, or behind routers: "nat=w1,w2", "home=w3".
        `furnish` puts things on the nodes' disks, which are the directories called like them in the one it is given:
        there are neither images nor a swarm but those. With `forked` the first daemons are forked from one process:
        they are there sooner, and share the memory of the imported modules. Raises LabError, and then nothing is left.
        """
        layout.check_name(name)
        if not 1 <= managers <= layout.MAX_MANAGERS or not 0 <= workers <= layout.MAX_WORKERS:
            limits = f"1 to {layout.MAX_MANAGERS} managers and up to {layout.MAX_WORKERS} workers are allowed"
            raise LabError(f"invalid size of {managers} managers and {workers} workers: {limits}")
        for file in load:
            if not file.is_file():
                raise LabError(f"invalid image {str(file)!r}: a file is needed, as docker save makes it")
        machine.check_tools()
        # Nodes cannot do that: each has a cgroup namespace of its own.
        cgroup_tuning.free()
        plan = layout.claim(name, managers, workers, tuple(command), subnet, tuple(sites))
        lab = cls(name, plan)
        try:
            if furnish is not None:
                disks = layout.STATE / name
                disks.mkdir(parents=True)
                furnish(disks)
            with lab._launcher(forked and not command) as boot:
                switch = lab._boot_switch(boot)
                lab._boot_routers(boot, switch.pid)
                lab._boot(list(lab.nodes), boot, forked=forked and not command)
            say(f"{len(lab.nodes)} nodes are up {f'in {len(lab.sites)} sites' if sites else f'on {plan.subnet}'}")
            if not command and furnish is None:
                lab._form(load, swarm, heartbeat, say)
            switch.go()
        except BaseException as error:
            # With the nodes their logs go.
            for node in lab.nodes.values():
                if words := node.last_words():
                    error.add_note(f"{node.name} said last:\n{words}")
            lab.down()
            raise
        return lab

    @classmethod
    def find(cls, name: str = "lab") -> "Lab":
        """The lab of that name, whatever state it is in. Raises NoSuchLab."""
        if name not in cls.names():
            there = ", ".join(cls.names())
            raise NoSuchLab(f"there is no lab {name!r} ({f'there is {there}' if there else 'flota lab up makes one'})")
        return cls(name, layout.Plan.read(name))

    @classmethod
    def names(cls) -> list[str]:
        """Every lab on this machine."""
        return sorted({*layout.names(), *(lab for lab, _ in machine.processes().values())})

    def node(self, name: str) -> LabNode:
        """The node of that name. Raises LabError."""
        if name not in self.nodes:
            raise LabError(f"there is no node {name!r} in lab {self.name} (there is {', '.join(self.nodes) or 'none'})")
        return self.nodes[name]

    def kill(self, node: str) -> None:
        """The node loses power: its link is cut, then everything in it is killed, containers and all."""
        self.node(node)
        switch = self._switch()
        network.cut(switch, node)
        machine.kill(self.name, [node])
        (layout.run_directory(self.name) / node / "run").unlink(missing_ok=True)
        cgroups.remove(layout.cgroup(self.name, node))

    def start(self, node: str) -> None:
        """Boot a killed node again from its disk."""
        if self.node(node).running:
            raise LabError(f"node {node} of lab {self.name} is running")
        # The cable of a node that has switched itself off may still be there.
        network.cut(self._switch(), node)
        self._boot([node])

    def upgrade(self, node: str, environment: Path) -> None:
        """Have a node run the flota of another virtual environment, from now on; its containers run on.

        Returns when the node is a sound part of its swarm again. Raises LabError.
        """
        # Imported here, as in _form.
        from flota.lab import swarm_setup

        one, python = self.node(node), environment.absolute() / "bin/python"
        process = one.pid
        if self.plan is not None and self.plan.command:
            raise LabError(f"lab {self.name} runs {self.plan.command[0]}, and no flota to upgrade")
        check = [str(python), "-P", "-c", "import flota.node"]
        if not python.exists() or blocking_programs.run(check, timeout=300).code:
            raise LabError(f"invalid environment {str(environment)!r}: a virtual environment with flota is needed")
        before = one.daemon
        layout.set_interpreter(one.disk, python)
        (one.disk / "ends").unlink(missing_ok=True)
        os.kill(process, signal.SIGHUP)
        asyncio.run(swarm_setup.until_back(self.name, self._member(one), lambda: one.daemon not in ("", before)))

    def partition(self, a: Collection[str], b: Collection[str], *, one_way: bool = False) -> None:
        """No packet passes between a node of `a` and one of `b`; with `one_way` none from `a` to `b`.

        Adds to earlier partitions.
        """
        for node in (*a, *b):
            self.node(node)
        if both := set(a) & set(b):
            raise LabError(f"a node cannot be on both sides: {', '.join(sorted(both))}")
        if not a or not b:
            raise LabError("a partition needs a node on either side")
        network.partition(self._switch(), ports_of(a, self.sites), ports_of(b, self.sites), one_way=one_way)

    def renumber(self, node: str) -> str:
        """The router of a node's home gets another public address, which is returned. Raises LabError."""
        site = self.node(node).site
        if site is None or site.kind != HOME:
            raise LabError(f"node {node} is behind no home router (flota lab up --site home={node} has it so)")
        if (pid := machine.find(self.name).get(site.router)) is None:
            raise LabError(f"the router of node {node} is gone (flota lab down --name {self.name} removes the rest)")
        return routers.renumber(pid, site)

    def heal(self) -> None:
        """End all partitions."""
        network.heal(self._switch())

    def down(self) -> None:
        """Remove everything. No error when parts are gone already."""
        machine.kill(self.name)
        network.remove_host_link(self.name)
        cgroups.remove(f"{layout.CGROUP}/{self.name}")
        for directory in (layout.STATE / self.name, layout.run_directory(self.name)):
            shutil.rmtree(directory, ignore_errors=True)
        layout.forget_parents()

    def __enter__(self) -> "Lab":
        return self

    def __exit__(
        self, kind: type[BaseException] | None, value: BaseException | None, trace: TracebackType | None
    ) -> None:
        self.down()

    def _switch(self) -> int:
        pid = machine.find(self.name).get(layout.SWITCH)
        if pid is None or self.plan is None:
            raise LabError(f"lab {self.name} is not whole (flota lab down --name {self.name} removes what is left)")
        return pid

    @contextmanager
    def _launcher(self, forked: bool) -> Iterator[BootMachine]:
        """What boots machines: each as a program of its own, or all from one process."""
        if not forked:
            yield partial(machine.boot, self.name)
            return
        first = next(iter(self.nodes))
        names = [layout.SWITCH, *self.nodes, *(site.router for site in self.sites if site.router)]
        launcher = machine.Launcher(self.name, names, self._daemon(first))
        try:
            yield launcher.boot
        finally:
            launcher.close()

    def _boot_switch(self, boot: BootMachine) -> machine.Booting:
        assert self.plan is not None
        config = Boot(hostname=layout.SWITCH, cgroup=layout.cgroup(self.name, layout.SWITCH))
        switch = boot(layout.SWITCH, config)
        switch.wait_until_ready()
        network.lay(self.name, self.plan, switch.pid)
        return switch

    def _boot_routers(self, boot: BootMachine, switch: int) -> None:
        for site in self.sites:
            if site.router:
                router = boot(site.router, Boot(site.router, layout.cgroup(self.name, site.router), switch))
                router.wait_until_ready()
                routers.connect(switch, router.pid, site)
                router.go()

    def _boot(self, names: Sequence[str], boot: BootMachine | None = None, *, forked: bool = False) -> None:
        """Boot nodes, all at once. The switch must be there."""
        switch = self._switch()
        boot = boot or partial(machine.boot, self.name)
        booting = []
        try:
            for name in names:
                # Left from before the node was killed.
                cgroups.remove(layout.cgroup(self.name, name))
                layout.disk(self.name, name).mkdir(parents=True, exist_ok=True)
                (layout.disk(self.name, name) / "ends").unlink(missing_ok=True)
                booting.append(boot(name, replace(self._boot_config(name, switch), forked=forked)))
            for one in booting:
                one.wait_until_ready()
                node = self.nodes[one.name]
                node.run_directory.parent.mkdir(exist_ok=True)
                node.run_directory.unlink(missing_ok=True)
                node.run_directory.symlink_to(f"/proc/{one.pid}/root/run")
                network.plug(switch, one.name, one.pid, node.local_address, node.site)
                one.go()
        except BaseException:
            for one in booting:
                one.give_up()
            raise

    def _daemon(self, node: str) -> list[str]:
        """The command line of a node's daemon."""
        daemon = [sys.executable, "-P", "-m", "flota.node", "--state-dir", str(layout.disk(self.name, node) / "flota")]
        # A lab cannot be reached from elsewhere. Flags that the release has, too: `upgrade` may go back to it.
        return [*daemon, "--manager-metrics", "0.0.0.0:9323", "--worker-metrics", "0.0.0.0:9324"]

    def _boot_config(self, node: str, switch: int) -> Boot:
        assert self.plan is not None
        return Boot(
            hostname=node,
            cgroup=layout.cgroup(self.name, node),
            switch_pid=switch,
            hosts="127.0.0.1 localhost\n" + "".join(f"{one.address} {one.name}\n" for one in self.nodes.values()),
            disk=str(layout.disk(self.name, node)),
            command=list(self.plan.command) or self._daemon(node),
            environment=machine.environment(),
        )

    def _member(self, node: LabNode) -> "Member":
        from flota.lab.swarm_setup import Member

        return Member(node.name, node.address, node.host, node.name.startswith("m"))

    def _form(self, load: Sequence[Path], swarm: bool, heartbeat: float, say: Callable[[str], None]) -> None:
        # Imported here: it takes a tenth of a second (gRPC, messages), during which the nodes boot.
        from flota.lab import swarm_setup

        members = [self._member(node) for node in self.nodes.values()]
        # Among the lab's own files, so that it goes with them when this process is killed.
        with tempfile.TemporaryDirectory(prefix="images-", dir=layout.run_directory(self.name)) as folder:
            archive = Path(folder) / f"{busybox.REFERENCE}.tar"
            busybox.write_archive(archive)
            asyncio.run(swarm_setup.form(self.name, members, [archive, *load], swarm, heartbeat, say))
