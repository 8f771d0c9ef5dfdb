"""`python -m flota.overlay.dns_standby RUN [--wait]`. With `--wait`, it first waits for the running worker to stop.

The program closes its standard output when it is ready.
"""

import os
import sys
from pathlib import Path

from flota.overlay.dns_standby.task_sockets import open_in_tasks
from flota.overlay.kernel import namespaces


def main(run_directory: Path, *, wait: bool) -> None:
    home = namespaces.current()
    opened = open_in_tasks(run_directory, home)
    if not opened:
        return
    # This import takes seconds on a slow machine. Meanwhile the sockets collect the queries.
    from flota.overlay.dns_standby.serving import serve

    os.dup2(os.open(os.devnull, os.O_WRONLY), sys.stdout.fileno())
    serve(run_directory, opened, home, wait=wait)


if __name__ == "__main__":
    main(Path(sys.argv[1]), wait="--wait" in sys.argv[2:])
