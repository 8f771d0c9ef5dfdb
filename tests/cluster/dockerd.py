"""A real dockerd on the machines of a lab, for comparisons with Docker."""

from flota.lab import layout


def daemon_command(lab: str) -> str:
    """Return the command that starts dockerd on a lab node, in place of flota's daemon."""
    return (
        f"exec dockerd --data-root {layout.STATE}/{lab}/$(hostname)/docker --exec-root /run/docker "
        "--pidfile /run/docker.pid -H unix:///run/docker.sock"
    )
