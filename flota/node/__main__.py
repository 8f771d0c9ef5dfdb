"""`python -m flota.node`: the process that `flota daemon` runs. It parses the flags and runs the daemon."""

import argparse
import sys
from collections.abc import Sequence
from pathlib import Path

from flota.base.processes.own_memory import lasting_objects

with lasting_objects():
    from flota.node.daemon import DaemonOptions, run
    from flota.node.options import parse_image_disk
    from flota.node.paths import CannotStart
    from flota.node.prefork import load


def prepare() -> None:
    """Import what daemons and their children need, in a process that is then forked for each daemon."""
    load(["flota.worker", "flota.manager"])


def main(argv: Sequence[str] | None = None) -> int:
    """Run the daemon, and return its exit status."""
    standard = DaemonOptions()
    parser = argparse.ArgumentParser(prog="flota daemon", allow_abbrev=False)
    parser.add_argument("--state-dir", type=Path, default=standard.state_directory)
    parser.add_argument("--run-dir", type=Path, default=standard.run_directory)
    parser.add_argument("--cgroup-parent", default=standard.cgroup_parent)
    parser.add_argument("--metrics-host", default="")
    parser.add_argument("--manager-metrics")
    parser.add_argument("--worker-metrics")
    parser.add_argument("--label", action="append", default=[])
    parser.add_argument("--generic-resource", action="append", default=[])
    parser.add_argument("--insecure-registry", action="append", default=[])
    parser.add_argument("--docker-listen", default=standard.docker_listen)
    parser.add_argument("--docker-socket", type=Path, default=standard.docker_socket)
    parser.add_argument("--docker-tls-dir", type=Path, default=standard.docker_tls_directory)
    parser.add_argument("--credential-helper", action="append", default=[])
    parser.add_argument("--userns-remap", default=standard.userns_remap)
    parser.add_argument("--image-max-age", type=float, default=standard.image_max_age)
    parser.add_argument("--image-disk")
    parser.add_argument("--reboot-command")
    given = parser.parse_args(argv)
    try:
        image_disk = standard.image_disk if given.image_disk is None else parse_image_disk(given.image_disk)
    except CannotStart as refusal:
        print(f"flota daemon: {refusal}", file=sys.stderr)
        return 1
    helpers: list[str] = given.credential_helper
    return run(
        DaemonOptions(
            state_directory=given.state_dir.absolute(),
            run_directory=given.run_dir.absolute(),
            cgroup_parent=given.cgroup_parent,
            manager_metrics=_address(given.manager_metrics, standard.manager_metrics, given.metrics_host),
            worker_metrics=_address(given.worker_metrics, standard.worker_metrics, given.metrics_host),
            engine_labels={key: value for key, _, value in (label.partition("=") for label in given.label)},
            generic_resources=tuple(given.generic_resource),
            insecure_registries=tuple(given.insecure_registry),
            docker_listen=given.docker_listen,
            docker_socket=given.docker_socket,
            docker_tls_directory=given.docker_tls_dir.absolute() if given.docker_tls_dir is not None else None,
            credential_helpers={host: name for host, _, name in (one.rpartition("=") for one in helpers)},
            userns_remap=given.userns_remap,
            image_max_age=given.image_max_age,
            image_disk=image_disk,
            reboot_command=given.reboot_command,
        )
    )


def _address(given: str | None, usual: str, host: str) -> str:
    """Return the flag's metrics address if it was given. Otherwise return the default, with `host` if that is set."""
    if given is not None or not host:
        return usual if given is None else given
    return f"[{host}]{usual[usual.rindex(':') :]}" if ":" in host else host + usual[usual.rindex(":") :]


if __name__ == "__main__":
    sys.exit(main())
