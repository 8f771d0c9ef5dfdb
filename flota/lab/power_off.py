"""The reboot command of a lab's nodes: the node shuts down in order, and `flota lab start` boots it again.

    python -m flota.lab.power_off

A node shares the kernel of this machine, so it must never run a real reboot command. This one only ends the node's
process 1, and refuses wherever process 1 is not a lab's.
"""

import os
import signal
import sys

from flota.base import blocking_programs
from flota.lab import machine

_HANDOVER_TIMEOUT = 240.0


def main() -> int:
    """Give the exit status."""
    # The signal goes through this descriptor, so it reaches the process that was checked, whatever its id is here.
    first = os.open("/proc/1", os.O_RDONLY | os.O_DIRECTORY)
    try:
        if 1 not in machine.processes():
            print("this is not a node of a lab", file=sys.stderr)
            return 1
        # What flota-handover.service does on a real machine.
        blocking_programs.run([sys.executable, "-P", "-m", "flota.cli", "node", "handover"], timeout=_HANDOVER_TIMEOUT)
        signal.pidfd_send_signal(first, signal.SIGTERM)
    finally:
        os.close(first)
    return 0


if __name__ == "__main__":
    sys.exit(main())
