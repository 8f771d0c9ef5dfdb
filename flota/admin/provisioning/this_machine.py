"""Makes this machine a swarm of one node, or removes flota from it, with the steps of `node add` and `node rm`.

Both commands check the machine, list their changes and ask first. They ask outside the event loop, so that Ctrl-C
reaches the prompt. Both can be repeated after a failure.
"""

import asyncio
import os
import pwd
import re
import sys
from collections.abc import Iterator, Mapping, Sequence
from contextlib import contextmanager
from datetime import datetime
from pathlib import Path

import click

from flota.admin.machine import installation
from flota.admin.packaging.own_files import load_before_deletion
from flota.admin.provisioning import adding, removing
from flota.admin.provisioning.addresses import check_advertised
from flota.admin.provisioning.facts import Facts, gather_facts
from flota.admin.provisioning.packages import Packages
from flota.admin.provisioning.ssh import LocalMachine, Machine, MachineFailed, script_text
from flota.admin.upgrade.packages import PackageFile, package_folder
from flota.base.files.socket_files import GROUP
from flota.client.connection.daemon_advice import own_program
from flota.client.connection.target_selection import DEFAULT_HOST, choose
from flota.specs.messages.command_lines import shell_words
from flota.specs.networks.node_ports import MANAGER_PORT
from flota.terminal.failures import CommandFailed, fail_with
from flota.terminal.output.screen import echo
from flota.terminal.session import warn
from flota.v1.upgrades_pb2 import Package

_UNCHANGED = "nothing was changed"
_VOLUMES = "/var/lib/flota/volumes"
_BACKUPS = "/var/backups/flota"
# A running daemon shares its socket with a new group only after a restart.
_ADD_TO_GROUP = """
getent group "$0" >/dev/null || { groupadd --system "$0"; ! systemctl -q is-active flota || systemctl restart flota; }
gpasswd --add "$1" "$0"
"""
_BACK_UP = 'mkdir -p "${0%/*/*}"; umask 077; mkdir -p "${0%/*}"; flota backup create "$0"'


def init(files: Mapping[str, PackageFile], advertise_address: str, force: bool, encrypts: bool) -> None:
    """Install the package, and create a swarm. Raises ClientError."""
    with _opened() as (machine, facts), package_folder() as folder:
        if facts.state == "active":
            echo(f"This machine is in a swarm already; {_UNCHANGED}.")
            return
        if advertise_address and (warning := check_advertised(advertise_address, facts)):
            warn(warning)
        wanted = adding.Wanted(
            [machine.destination], files=files, advertise_address=advertise_address, encrypts=encrypts
        )
        candidate, user = adding.Candidate(machine, is_manager=True, facts=facts), _invoking_user()
        asyncio.run(adding.check([candidate], Packages(files, None, [], Path(folder), _unbuilt), None, [], wanted))
        _warn_of_other_swarm()
        _confirm(list(_init_changes(candidate.file, user)), force)
        candidate.file = asyncio.run(Packages(files, None, [], Path(folder)).for_machine(facts))
        if user:
            asyncio.run(machine.run("sh", "-ec", _ADD_TO_GROUP, GROUP, user))
        asyncio.run(adding.install(candidate))
        asyncio.run(adding.init_swarm([candidate], wanted))
    echo(f"Deploy an application: {'sudo ' if user else ''}flota stack deploy -c compose.yml NAME")
    echo(f"Add a machine{', after your next login' if user else ''}: flota node add USER@HOST")


async def _unbuilt(architecture: str, folder: Path, version: str) -> PackageFile:
    """Describe the package without building it, which takes long and needs the user's consent."""
    return PackageFile(folder, Package(version=version, architecture=architecture))


def _invoking_user() -> str:
    """Return the user who runs this command, directly or with sudo, or "" for root."""
    user = pwd.getpwuid(os.getuid()).pw_name if os.getuid() else os.environ.get("SUDO_USER", "")
    return "" if user == "root" else user


def _init_changes(file: PackageFile | None, user: str) -> Iterator[str]:
    if file is not None:
        yield f"install the package flota {file.package.version}, with the command /usr/bin/flota"
        if missing := installation.missing_packages(also=(*installation.PACKAGE_EXTRAS, "apparmor")):
            names = ", ".join(missing).replace("apparmor", "apparmor (if the kernel uses it)")
            yield f"install with apt, with their dependencies: {names}"
        yield "start flota.service and flota-handover.service, now and at each boot"
        yield "raise kernel limits, in /usr/lib/sysctl.d/60-flota.conf"
    if user:
        # With sudo, `node add` would have root's SSH keys instead of the user's.
        yield f"add {user} to the group {GROUP}, which may use flota without sudo, and so has the power of root"
    yield f"create a swarm in /var/lib/flota, which other nodes can join at port {MANAGER_PORT}"
    yield "add network devices and nftables tables, and forward containers' packets"


def uninstall(force: bool) -> None:
    """Delete the swarm of this machine, and remove what `init` installed. Keeps named volumes. Raises ClientError."""
    load_before_deletion()
    scripts = [script_text(name) for name in ("uninstall_here.sh", "uninstall.sh")]
    with _opened() as (machine, facts):
        if obstacle := _uninstall_obstacle(facts):
            raise MachineFailed(f"{obstacle}; {_UNCHANGED}")
        fail_with(map(_guard_refusal, sorted(facts.guarded)))
        for project in sorted(facts.taken_over):
            warn(
                f"project {project} was taken over from Docker, and only flota has its present data. To return it, "
                f"first run sudo flota stack hand-back {shell_words(project)}"
            )
        dependencies = asyncio.run(_own_dependencies(machine)) if facts.installed else []
        _warn_of_other_swarm()
        _confirm(list(_uninstall_changes(facts, dependencies)), force)
        backup = _back_up(machine) if facts.node_id and facts.has_volumes else facts.uninstall_backup
        if facts.node_id:
            echo(f"{machine.destination}: leaving the swarm")
        echo(f"{machine.destination}: removing flota")
        # In a session of its own, the script outlives Ctrl-C. Otherwise it could stop without a command to run again.
        removal = ("setsid", "--fork", "--wait", "sh", "-c", scripts[0], "sh", scripts[1], GROUP, *dependencies)
        try:
            volumes = asyncio.run(machine.run(*removal, limit=removing.LEAVE_TIMEOUT + removing.PURGE_TIMEOUT)).split()
        except KeyboardInterrupt:
            echo("The removal continues by itself; run the same command to wait for it.", err=True)
            if backup:
                echo(*_way_back(backup, facts.hostname), err=True)
            raise
    echo("flota is removed.")
    if volumes:
        echo(f"The data of volume {', '.join(volumes)} is kept. To delete it: sudo rm -r {_VOLUMES}")
        if backup:
            echo(*_way_back(backup, facts.hostname))


def _back_up(machine: Machine) -> str:
    """Write a backup that only root can read, and return its path. Raises MachineFailed."""
    path = f"{_BACKUPS}/{datetime.now().astimezone():%Y-%m-%d-%H%M%S}-before-uninstall"
    try:
        echo(asyncio.run(machine.run("sh", "-ec", _BACK_UP, path, limit=removing.PURGE_TIMEOUT)).strip())
    except MachineFailed as error:
        without = "to go on without a backup, first run sudo flota swarm leave --force"
        raise MachineFailed(f"cannot back up the swarm: {error} ({without}); {_UNCHANGED}") from None
    return path


def _way_back(backup: str, hostname: str) -> list[str]:
    return [
        "To get the swarm back, with its secrets and the data of its volumes, run in a clone of flota:",
        "    tools/flota setup --init",
        "    sudo flota swarm leave --force",
        f"    sudo flota backup restore {shell_words(backup)}",
        f"    sudo flota node replace {shell_words(hostname)}",
        "If an image is in no registry, build or load it, and deploy its stack again.",
        "With autolock, the backup needs the swarm's unlock key.",
    ]


def _uninstall_obstacle(facts: Facts) -> str:
    if not facts.installed and (facts.state or Path("/etc/systemd/system/flota.service").exists()):
        return f"no Debian package installed flota: leave the swarm, and run sudo {own_program()} setup --remove"
    if facts.is_held:
        return "its package is held: run sudo apt-mark unhold flota"
    if not facts.has_membership:
        return ""
    if not facts.state:
        return "it is in a swarm, but its daemon does not answer: run sudo systemctl start flota"
    if facts.is_manager and facts.swarm_size > 1:
        return "its swarm has other nodes: remove them first (flota node rm --uninstall NODE)"
    if not facts.is_manager or facts.swarm_size != 1:
        return (
            "its swarm may have other nodes: "
            f"run flota node rm --uninstall {shell_words(facts.hostname)} on a manager, or first "
            "run sudo flota swarm leave --force"
        )
    return ""


def _guard_refusal(project: str) -> str:
    name = shell_words(project)
    return (
        f"Docker keeps the containers of project {project} under flota's guard, with the data of the take-over. "
        f"To return it with its present data: sudo flota stack hand-back {name}; to give the containers up: "
        f"sudo docker compose -p {name} down; {_UNCHANGED}"
    )


async def _own_dependencies(machine: Machine) -> list[str]:
    """Return the automatically installed packages that only flota needs, without those that are unused already."""

    async def removed_with(*packages: str) -> set[str]:
        plan = await machine.run("apt-get", "--simulate", "autoremove", *packages)
        return set(re.findall(r"^(?:Remv|Purg) (\S+)", plan, re.MULTILINE))

    return sorted(await removed_with("flota") - await removed_with() - {"flota"})


def _uninstall_changes(facts: Facts, dependencies: Sequence[str]) -> Iterator[str]:
    if facts.node_id and facts.has_volumes:
        yield f"write a backup of the swarm to {_BACKUPS}, with the secrets that the data in its volumes may need"
    if facts.node_id:
        yield "delete the swarm, with its services, secrets and configs"
    yield f"delete flota's containers, images and state, except the named volumes in {_VOLUMES}"
    yield f"remove the package flota and the group {GROUP}"
    if dependencies:
        yield f"remove the packages that only flota needs: {', '.join(dependencies)}"


@contextmanager
def _opened() -> Iterator[tuple[Machine, Facts]]:
    """Yield this machine with its facts. Raises CommandFailed for any failed step on it."""
    machine = LocalMachine()
    try:
        asyncio.run(machine.open(interactive=sys.stdin.isatty()))
        yield machine, asyncio.run(gather_facts(machine))
    except MachineFailed as error:
        raise CommandFailed(f"{machine.destination}: {error}") from None


def _warn_of_other_swarm() -> None:
    host, context, _ = choose()
    if host != DEFAULT_HOST:
        target = f"the context {context}" if context else host or "the swarm of FLOTA_CREDENTIALS"
        warn(f"setup changes this machine, but your other commands go to {target}, unless you give --context default")


def _confirm(changes: Sequence[str], force: bool) -> None:
    """List the changes, and raise CommandFailed unless the user agrees."""
    echo("On this machine, flota will:", *(f"  - {change}" for change in changes))
    if force:
        return
    if not sys.stdin.isatty():
        raise CommandFailed(f"there is no terminal to ask for confirmation: add --force; {_UNCHANGED}")
    if not click.confirm("Continue?", err=True):
        raise CommandFailed(_UNCHANGED)
