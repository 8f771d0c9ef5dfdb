"""The reboot command of a lab's nodes. The node shuts down cleanly, and `flota lab start` boots it again.

    python -m flota.lab.power_off

A node shares the host's kernel, so it must never run a real reboot command. This command only terminates the node's PID
1, and refuses to run unless PID 1 belongs to a lab.
"""

import os
import signal
import sys

from flota.base import linux_calls
from flota.base.processes import blocking_programs
from flota.lab import machine

_HANDOVER_TIMEOUT = 240.0


def main() -> int:
    """Shut the node down and return the exit status."""
    # Signal through a descriptor, so that the signal reaches the very process that was checked.
    first = os.open("/proc/1", os.O_RDONLY | os.O_DIRECTORY)
    try:
        if 1 not in machine.processes():
            print("this is not a node of a lab", file=sys.stderr)
            return 1
        # Hand over the tasks, as flota-handover.service does on a real machine.
        blocking_programs.run([sys.executable, "-P", "-m", "flota.cli", "node", "handover"], timeout=_HANDOVER_TIMEOUT)
        linux_calls.pidfd_send_signal(first, signal.SIGTERM)
    finally:
        os.close(first)
    return 0


if __name__ == "__main__":
    sys.exit(main())
