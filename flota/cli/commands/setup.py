"""`flota setup`."""

import os
import sys
from pathlib import Path

import click

from flota.cli.groups import Command
from flota.specs.messages.command_lines import shell_words
from flota.terminal.failures import BadFlag, CommandFailed, require_linux
from flota.terminal.output.screen import echo
lazy from flota.admin.machine import installation
lazy from flota.admin.provisioning import this_machine
lazy from flota.admin.upgrade.packages import read_files
lazy from flota.cli.swarm.options import checked_address
lazy from flota.client.connection.daemon_advice import own_program
lazy from flota.client.connection.target_selection import DEFAULT_HOST
lazy from flota.specs.features import OLDEST_COMMIT, OLDEST_RELEASE, is_too_old

# The Debian package's prefix. With that package, dpkg manages the units and kernel parameters.
_PACKAGED = Path("/usr/lib/flota")
# Exists while this machine is in a swarm.
_NODE_RECORD = Path("/var/lib/flota/node.json")


@click.command(
    cls=Command, examples=["flota setup --init", "flota setup --uninstall", "flota setup", "flota setup --remove"]
)
@click.option("--init", is_flag=True, help="Install flota's Debian package, and create a swarm of this machine.")
@click.option("--advertise-addr", metavar="ADDRESS", help="With --init: address at which other nodes reach this one.")
@click.option(
    "--package",
    metavar="FILE",
    type=click.Path(path_type=Path),
    help="With --init: package to install (default: it is built locally).",
)
@click.option("--no-encrypt-networks", is_flag=True, help="With --init: send clear text within a private network.")
@click.option("--uninstall", is_flag=True, help="Undo --init: delete the swarm and remove flota; named volumes stay.")
@click.option("-f", "--force", is_flag=True, help="With --init or --uninstall: do not ask for confirmation.")
@click.option("--remove", is_flag=True, help="Undo a setup without options; /var/lib/flota stays.")
def setup(
    init: bool,
    advertise_addr: str | None,
    package: Path | None,
    no_encrypt_networks: bool,
    uninstall: bool,
    force: bool,
    remove: bool,
) -> None:
    """Make this machine a swarm, or remove flota from it.

    With --init, does here what node add does on other machines. --init and --uninstall list their changes, ask first,
    and use sudo if you are not root.

    Without options, runs the daemon of an installation by pip or uv, now and after each boot. If Debian packages are
    missing, lists them and changes nothing. Otherwise writes /etc/systemd/system/flota.service and
    /etc/sysctl.d/60-flota.conf, and starts the daemon. Run it again after an upgrade: it restarts the daemon, and
    containers keep running.
    """
    if init + uninstall + remove > 1:
        raise BadFlag("--init, --uninstall and --remove exclude each other")
    if not init and (advertise_addr or package or no_encrypt_networks):
        raise BadFlag("--advertise-addr, --package and --no-encrypt-networks go with --init only")
    if not (init or uninstall):
        if force:
            raise BadFlag("--force goes with --init or --uninstall only")
        _set_up_units(remove)
        return
    settings = click.get_current_context().find_root().obj
    if settings.host or settings.context:
        other = "flota node add --init USER@HOST" if init else "flota node rm --uninstall NODE"
        raise BadFlag(f"setup changes only this machine, and takes no --host or --context: for another, use {other}")
    if sys.platform != "linux":
        raise CommandFailed("a node needs Linux: set up another machine with flota node add --init USER@HOST")

    if uninstall:
        this_machine.uninstall(force)
    else:
        files = read_files([package] if package else [])
        this_machine.init(files, checked_address("--advertise-addr", advertise_addr), force, not no_encrypt_networks)


def _set_up_units(remove: bool) -> None:
    """Install or remove the systemd units and kernel parameters, which pip and uv cannot."""
    require_linux("the daemon")
    program = Path(sys.prefix, "bin/flota")
    if Path(sys.prefix).is_relative_to(_PACKAGED):
        raise _failure(
            "this flota is a Debian package, which has set up the machine: systemctl status flota",
            "To remove it: flota setup --uninstall" if remove else "To create a swarm: flota setup --init",
        )
    hint = "" if remove else f"Or install everything, and create a swarm: {own_program()} setup --init"
    if os.geteuid() != 0:
        raise _failure(f"setup needs root: sudo {shell_words(program)} setup{' --remove' if remove else ''}", hint)
    if remove:
        paths = [path for path, _ in installation.wanted_files(program) if path.exists()]
        units = [path.name for path in paths if path.suffix == ".service"]
        if units:
            _systemctl("disable", "--now", *units)
        for path in paths:
            path.unlink()
            if path.parent.name.endswith((".mount.d", ".slice.d")) and not any(path.parent.iterdir()):
                path.parent.rmdir()
            echo(f"removed {path}")
        _systemctl("daemon-reload")
        return
    try:
        missing = installation.missing_packages()
    except FileNotFoundError:
        needed = ", ".join(installation.needed_packages())
        raise CommandFailed(
            f"setup needs Debian or Ubuntu: dpkg-query was not found (flota runs on {needed})"
        ) from None
    if missing:
        raise _failure(f"Debian packages are missing: apt install {shell_words(*missing)}", hint)
    _refuse_old_daemon(program)
    written = installation.place(program)
    for path in written:
        echo(f"wrote {path}")
    if any(path.suffix == ".conf" for path in written):
        # Ignore failures: a container may not set every parameter, and a real machine applies them at its next boot.
        installation.run(["sysctl", "--quiet", "--ignore", "--system"])
    _systemctl("daemon-reload")
    units = sorted(path.name for path, _ in installation.wanted_files(program) if path.suffix == ".service")
    _systemctl("enable", "--quiet", *units)
    # Containers survive a daemon restart. Never restart flota-handover.service: stopping it moves all tasks away.
    _systemctl("restart", "flota.service")
    _systemctl("start", *units)
    echo("The daemon runs. Begin a swarm with flota swarm init, or join one with flota swarm join.")


def _refuse_old_daemon(program: Path) -> None:
    """Refuse to replace a running daemon whose swarm this release may not be able to run in."""
    status, running = installation.run([str(program), "-H", DEFAULT_HOST, "version", "--format={{.Server.Version}}"])
    if not status and is_too_old(running) and _NODE_RECORD.exists():
        lines = [
            f"nothing was changed: this release cannot run beside this node's {running.strip()}",
            f"Install {OLDEST_RELEASE} (commit {OLDEST_COMMIT}) on all nodes first, and run its flota setup.",
            "Or upgrade all nodes at once, with an outage. Stop all, managers first. Then run setup, workers first.",
            f"If the other nodes run {OLDEST_RELEASE} or later already, stop only this one.",
            "  systemctl stop flota-handover flota",
        ]
        raise CommandFailed(lines)


def _failure(message: str, hint: str) -> CommandFailed:
    """Add the hint only on a terminal, because scripts may run the command that ends the message."""
    return CommandFailed([message, hint] if hint and sys.stderr.isatty() else message)


def _systemctl(*words: str) -> None:
    status, printed = installation.run(["systemctl", *words])
    if status:
        reason = printed.strip().splitlines()[-1:] or [f"exit status {status}"]
        raise CommandFailed(f"systemctl {shell_words(*words)}: {reason[0]}")
