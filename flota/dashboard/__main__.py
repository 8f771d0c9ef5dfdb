"""`python -m flota.dashboard`: started by a manager's daemon (`swarm update --dashboard`). Exits when stdin closes."""

import argparse
import asyncio
import os
import signal
import sys
from contextlib import suppress
from functools import partial
from pathlib import Path

import grpc.aio

from flota.base.lazy_imports import resolve_lazy_imports
from flota.base.logging import configure
from flota.base.processes import child
from flota.base.processes.own_memory import limit_heap
from flota.client.errors import ClientError
from flota.client.session import Session
from flota.dashboard.listening import serve_users
from flota.rpc.auth.identity import Identity

# Seconds between checks of whether the manager's TLS identity was replaced.
_POLL_INTERVAL = 30.0


async def _until_input_ends(identity: Identity, served_version: tuple[int, ...]) -> None:
    """Wait until standard input closes, or until this manager's identity is replaced.

    In the second case, the daemon restarts this process with the new identity and its root CA.
    """
    child.ready()
    lines = asyncio.StreamReader()
    await asyncio.get_running_loop().connect_read_pipe(lambda: asyncio.StreamReaderProtocol(lines), sys.stdin)
    while True:
        with suppress(TimeoutError):
            if not await asyncio.wait_for(lines.read(1 << 16), _POLL_INTERVAL):
                return
        identity.reload()
        if identity.version != served_version:
            return


async def _serve(daemon: str, listen: str, tls: Path, identity: Path) -> int:
    session = Session(daemon)
    try:
        own = Identity(identity)
        await serve_users(session, listen, tls, own, partial(_until_input_ends, own, own.version))
    except (ClientError, OSError, grpc.aio.AioRpcError) as failure:
        return child.failed(str(failure))
    finally:
        await session.close()
    return 0


def main() -> int:
    """Serve until standard input closes. Return the exit status."""
    parser = argparse.ArgumentParser(prog="flota.dashboard", allow_abbrev=False)
    parser.add_argument("--daemon", required=True, help="unix:///path of the daemon's socket")
    parser.add_argument("--listen", required=True, help="HOST:PORT")
    parser.add_argument("--tls", required=True, type=Path, help="directory of the server's cert.pem and key.pem")
    parser.add_argument("--identity", required=True, type=Path, help="directory of the manager's identity")
    given = parser.parse_args()
    # Ignore ^C in the daemon's terminal: the daemon handles it and stops this process.
    signal.signal(signal.SIGINT, signal.SIG_IGN)
    limit_heap()
    configure("dashboard", os.uname().nodename)
    resolve_lazy_imports()
    return asyncio.run(_serve(given.daemon, given.listen, given.tls, given.identity))


if __name__ == "__main__":
    sys.exit(main())
