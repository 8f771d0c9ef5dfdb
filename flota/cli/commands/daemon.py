"""`flota daemon`: execs `python -m flota.node`, because flota.cli must not import flota.node."""

import os
import sys

import click

from flota.cli.groups import Command
from flota.terminal.failures import BadFlag, require_linux
lazy from flota.specs.errors import BadValue
lazy from flota.specs.syntax.units import NANO, parse_duration


@click.command(
    cls=Command,
    streams=True,
    examples=[
        "flota daemon",
        "flota daemon --label region=eu --generic-resource gpu=2",
        "flota daemon --state-dir /srv/flota --run-dir /run/flota --manager-metrics ''",
    ],
)
@click.option("--state-dir", metavar="DIRECTORY", help="Directory of the persistent state (/var/lib/flota).")
@click.option(
    "--run-dir", metavar="DIRECTORY", help="Directory of sockets and of running containers' files (/run/flota)."
)
@click.option("--cgroup-parent", metavar="PATH", help="Parent of the containers' control groups (/flota).")
@click.option(
    "--metrics-host",
    metavar="HOST",
    help="Host on which both /metrics endpoints listen (127.0.0.1; 0.0.0.0 = all interfaces).",
)
@click.option(
    "--manager-metrics", metavar="ADDRESS", help="Address of a manager's /metrics (127.0.0.1:9323; '' = off)."
)
@click.option(
    "--worker-metrics", metavar="ADDRESS", help="Address of the worker's /metrics (127.0.0.1:9324; '' = off)."
)
@click.option(
    "--label",
    multiple=True,
    metavar="KEY=VALUE",
    help="Label of this node for constraints on engine.labels.KEY (can be repeated).",
)
@click.option(
    "--generic-resource",
    multiple=True,
    metavar="KIND=VALUE",
    help="Generic resource that this node offers, such as gpu=2 (can be repeated).",
)
@click.option(
    "--insecure-registry",
    multiple=True,
    metavar="HOST[:PORT]",
    help="Registry that may be reached over plain HTTP (can be repeated).",
)
@click.option(
    "--docker-listen",
    metavar="HOST:PORT",
    help="Serve the Docker Engine API over TLS to the swarm's users, usually on port 2376 (off).",
)
@click.option(
    "--docker-socket",
    metavar="PATH",
    help="Link this path to the socket of the Docker Engine API, for tools that expect /var/run/docker.sock.",
)
@click.option(
    "--docker-tls-dir",
    metavar="DIRECTORY",
    help="For --docker-listen: ca.pem, cert.pem and key.pem of a CA whose clients get root's rights "
    "(/etc/flota/docker, if it exists).",
)
@click.option(
    "--credential-helper",
    multiple=True,
    metavar="HOST=NAME",
    help="On managers: get the nodes' credentials for a registry from docker-credential-NAME (can be repeated).",
)
@click.option(
    "--userns-remap",
    metavar="NAME",
    help="Run containers in a user namespace, with the subordinate ids of NAME in /etc/subuid (off).",
)
@click.option("--image-max-age", metavar="DURATION", help="Remove pulled images unused for this time, such as 168h.")
@click.option(
    "--image-disk",
    metavar="HIGH:LOW",
    help="Remove unused images when the disk is HIGH % full, until LOW % (85:80; 0 = never).",
)
@click.option(
    "--reboot-command",
    metavar="COMMAND",
    help="Command for `node reboot` (systemctl reboot if the daemon is a service of systemd, else none; '' = none).",
)
def daemon(
    label: tuple[str, ...],
    generic_resource: tuple[str, ...],
    insecure_registry: tuple[str, ...],
    credential_helper: tuple[str, ...],
    **single: str | None,
) -> None:
    """Run this machine's daemon until SIGTERM or SIGINT. Logs go to standard error.

    Containers keep running after the daemon exits.
    """
    require_linux("the daemon")
    if single["image_max_age"] is not None:
        single["image_max_age"] = _seconds(single["image_max_age"])
    arguments = [f"--{name.replace('_', '-')}={value}" for name, value in single.items() if value is not None]
    arguments += [f"--label={one}" for one in label]
    arguments += [f"--generic-resource={one}" for one in generic_resource]
    arguments += [f"--insecure-registry={one}" for one in insecure_registry]
    arguments += [f"--credential-helper={one}" for one in credential_helper]
    os.execv(sys.executable, [sys.executable, "-P", "-m", "flota.node", *arguments])


def _seconds(text: str) -> str:
    try:
        return str(parse_duration(text) / NANO)
    except BadValue as error:
        raise BadFlag(error.of("--image-max-age")) from None
