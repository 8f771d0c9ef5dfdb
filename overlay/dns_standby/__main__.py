"""`python -m flota.overlay.dns_standby RUN [--wait]`. With `--wait`, it first waits for the running worker to stop.

The program closes its standard output when it is ready.
"""

import os
import sys
from contextlib import suppress
from pathlib import Path

from flota.overlay.dns.sockets import open_raw_sockets
from flota.overlay.errors import KernelRefused
from flota.overlay.kernel import namespaces


def main(run_directory: Path, *, wait: bool) -> None:
    home, opened = namespaces.current(), {}
    for namespace in run_directory.glob("netns/*"):
        if not namespace.name.startswith("net-"):
            with suppress(KernelRefused, OSError), namespaces.entered(namespace, home):
                opened[namespace] = open_raw_sockets(has_uplink=namespaces.has_default_route())
    if not opened:
        return
    # This import takes seconds on a slow machine. Meanwhile the sockets collect the queries.
    from flota.overlay.dns_standby.serving import serve

    os.dup2(os.open(os.devnull, os.O_WRONLY), sys.stdout.fileno())
    serve(run_directory, opened, home, wait=wait)


if __name__ == "__main__":
    main(Path(sys.argv[1]), wait="--wait" in sys.argv[2:])
