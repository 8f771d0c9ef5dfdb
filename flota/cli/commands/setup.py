"""`flota setup`: installs systemd units and kernel parameters, which pip and uv cannot, and lists missing packages."""

from __future__ import annotations

import os
import sys
from pathlib import Path

import click

from flota.cli.failures import CommandFailed, require_linux
from flota.cli.groups import Command
from flota.cli.output.screen import echo

# The Debian package's prefix. With that package, dpkg manages the units and kernel parameters.
_PACKAGED = Path("/usr/lib/flota")


@click.command(cls=Command, examples=["flota setup", "flota setup --remove"])
@click.option("--remove", is_flag=True, help="Stop the daemon and remove what setup wrote; /var/lib/flota stays.")
def setup(remove: bool) -> None:
    """Make this machine run flota's daemon, now and after each boot.

    Needed after an installation with pip or uv; the Debian package does this itself. If Debian packages are missing,
    lists them and changes nothing. Otherwise writes /etc/systemd/system/flota.service and /etc/sysctl.d/60-flota.conf,
    and starts the daemon. Run it again after an upgrade: it restarts the daemon, and containers keep running.
    """
    from flota.cli.machine import installation

    require_linux("the daemon")
    program = Path(sys.prefix, "bin/flota")
    if Path(sys.prefix).is_relative_to(_PACKAGED):
        raise CommandFailed("this flota is a Debian package, which has set up the machine: systemctl status flota")
    if os.geteuid() != 0:
        raise CommandFailed(f"setup needs root: sudo {program} setup")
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
        raise CommandFailed(f"Debian packages are missing: apt install {' '.join(missing)}")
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


def _systemctl(*words: str) -> None:
    from flota.cli.machine import installation

    status, printed = installation.run(["systemctl", *words])
    if status:
        reason = printed.strip().splitlines()[-1:] or [f"exit status {status}"]
        raise CommandFailed(f"systemctl {' '.join(words)}: {reason[0]}")
