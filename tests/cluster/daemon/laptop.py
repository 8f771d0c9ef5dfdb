"""A machine outside a lab's swarm, with a user's ssh configuration, and an sshd on each manager."""

import os
import shutil
import signal
import sys
from collections.abc import Iterator, Sequence
from contextlib import ExitStack, contextmanager, suppress
from dataclasses import dataclass
from pathlib import Path

from flota.lab import Lab
from flota.lab.lab import LabNode
from tests.cluster import forking
from tests.cluster.backups.servers import sshd

PROGRAMS = Path(sys.executable).parent


@dataclass
class Running:
    """A command in the background."""

    process: forking.Forked
    log: Path

    @property
    def output(self) -> str:
        return self.log.read_text()


class Laptop:
    """A client machine. `ssh m1` opens a new connection; `ssh shared-m1` reuses a persistent master connection."""

    def __init__(self, node: LabNode, directory: Path, managers: Sequence[LabNode]) -> None:
        self.node, self.directory = node, directory
        self.started: list[Running] = []
        self.servers: dict[str, ExitStack] = {}
        config = f"StrictHostKeyChecking accept-new\nUserKnownHostsFile {directory}/known\nPort 2222\nUser root\n"
        config += "Host shared-*\n ControlMaster auto\n ControlPath /run/master-%n\n ControlPersist yes\n"
        for one in managers:
            config += f"Host {one.name} shared-{one.name}\n HostName {one.address}\n"
            config += f" IdentityFile {directory}/{one.name}/user\n"
        (directory / "config").write_text(config)
        # ssh finds the user's configuration through /etc/passwd, not through HOME.
        (directory / "ssh").write_text(f'#!/bin/sh\nexec {shutil.which("ssh")} -F {directory}/config "$@"\n')
        (directory / "ssh").chmod(0o755)
        self.env = ["env", f"XDG_CONFIG_HOME={directory}/home", f"PATH={directory}:{PROGRAMS}:/usr/bin:/bin"]

    def flota(self, *argv: str) -> str:
        return self.node.exec([*self.env, "flota", *argv]).stdout.strip()

    def refusal(self, *argv: str) -> str:
        return self.node.exec([*self.env, "flota", *argv], check=False).stderr.strip()

    def start(self, *argv: str) -> Running:
        log = self.directory / f"{len(self.started)}.log"
        variables = self.node.variables() | dict(word.split("=", 1) for word in self.env[1:])
        process = forking.start_flota(argv, log, variables, self.node.pid)
        self.started.append(Running(process, log))
        return self.started[-1]

    def end_commands(self) -> None:
        for one in self.started:
            if one.process.poll() is None:
                with suppress(ProcessLookupError):
                    os.killpg(one.process.pid, signal.SIGKILL)
                one.process.wait()


@contextmanager
def laptop_of(lab: Lab, directory: Path) -> Iterator[Laptop]:
    """Remove the lab's w1 from the swarm and use it as the laptop."""
    managers = [node for name, node in lab.nodes.items() if name.startswith("m")]
    lab.nodes["w1"].flota("swarm", "leave")
    managers[0].flota("node", "rm", "--force", "w1")
    with laptop_on(lab.nodes["w1"], directory, managers) as laptop:
        yield laptop


@contextmanager
def laptop_on(own: LabNode, directory: Path, managers: Sequence[LabNode]) -> Iterator[Laptop]:
    """Use the node `own` as a laptop with SSH access to `managers`."""
    laptop = Laptop(own, directory, managers)
    with ExitStack() as stack:
        for node in managers:
            (directory / node.name).mkdir()
            laptop.servers[node.name] = stack.enter_context(ExitStack())
            laptop.servers[node.name].enter_context(sshd(node, directory / node.name))
            key = directory / node.name / "user.pub"
            # Login scripts may print something.
            forced = f"echo Welcome; PATH={PROGRAMS}:$PATH; eval $SSH_ORIGINAL_COMMAND"
            key.write_text(f'command="{forced}" {key.read_text()}')
        stack.callback(laptop.end_commands)
        yield laptop
