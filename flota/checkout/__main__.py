"""Reads a ReadCommitRequest from standard input and writes a ReadCommitResponse to standard output.

Each message is a line of base64. After a response with `needs_build`, the manager sends a request with only `socket`.
"""

import asyncio
import os
import resource
import signal
import sys
from base64 import b64decode, b64encode

from flota.checkout.reading import read_commit
from flota.stacks.project_files import MAX_BYTES
from flota.v1.following_pb2 import ReadCommitRequest, ReadCommitResponse

# Maximum lifetime of this process in seconds after a request, in case the manager has been killed.
_LIFE = 3600
# Memory limit in bytes for this process and each git process: a repository must not starve the manager of memory.
_MEMORY = 2 << 30


def main() -> None:
    resource.setrlimit(resource.RLIMIT_FSIZE, (MAX_BYTES, MAX_BYTES))
    resource.setrlimit(resource.RLIMIT_DATA, (_MEMORY, _MEMORY))
    # This umask keeps the file modes that the commit specifies. The parent folders keep other users out.
    os.umask(0o022)
    signal.alarm(_LIFE)
    # Background work must not delay the node's worker or proxy.
    os.setpriority(os.PRIO_PROCESS, 0, 10)
    _send(asyncio.run(read_commit(_receive(), _ask_for_socket)))


def _receive() -> ReadCommitRequest:
    return ReadCommitRequest.FromString(b64decode(sys.stdin.buffer.readline()))


def _send(response: ReadCommitResponse) -> None:
    sys.stdout.buffer.write(b64encode(response.SerializeToString()) + b"\n")
    sys.stdout.buffer.flush()


def _ask_for_socket(need: ReadCommitResponse) -> str:
    _send(need)
    socket = _receive().socket
    signal.alarm(_LIFE)
    return socket


if __name__ == "__main__":
    main()
