"""`python -m flota.docker_api`: the Docker API server. The daemon starts it on the first request to RUN/docker.sock.

The daemon keeps the listening socket, and this process inherits it and accepts connections. The process exits when its
standard input closes, or after an idle timeout. The next request then starts a new process. Connections that are queued
on the socket in between are not lost.
"""

import argparse
import asyncio
import gc
import os
import signal
import socket
import sys
from pathlib import Path

from flota.base.logging import configure
from flota.base.processes.own_memory import limit_heap
from flota.docker_api.process import RemoteAccess, serve


def main() -> int:
    """Serve until standard input closes. Return the exit status."""
    parser = argparse.ArgumentParser(prog="flota.docker_api", allow_abbrev=False)
    parser.add_argument("--daemon", required=True, help="unix:///path of the daemon's socket")
    parser.add_argument("--plain", type=int, help="descriptor of the unix socket to accept on")
    parser.add_argument("--secure", type=int, help="descriptor of the socket for other machines")
    parser.add_argument("--tls", type=Path, help="directory of ca.pem, cert.pem and key.pem for it (the swarm's)")
    parser.add_argument("--identity", type=Path, default=Path("/run/flota/identity"), help="the machine's in its swarm")
    parser.add_argument("--name", action="append", default=[], help="what other machines call this one")
    parser.add_argument("--idle", type=float, default=600.0, help="seconds without requests after which it ends")
    given = parser.parse_args()
    # Ignore ^C in the daemon's terminal: the daemon handles it and stops this process.
    signal.signal(signal.SIGINT, signal.SIG_IGN)
    limit_heap()
    configure("gateway", os.uname().nodename)
    gc.collect()
    gc.freeze()
    plain = socket.socket(fileno=given.plain) if given.plain is not None else None
    secure = socket.socket(fileno=given.secure) if given.secure is not None else None
    return asyncio.run(
        serve(plain, secure, RemoteAccess(given.tls, given.identity, given.name), given.daemon, given.idle)
    )


if __name__ == "__main__":
    sys.exit(main())
