"""Sends transactions, which nft_messages.py encodes, to the kernel's nf_tables.

Blocking: call it on a thread in the target namespace. Sockets are closed on background threads, because closing blocks
for ten milliseconds or more, until no RCU reader uses the replaced rules.
"""

import errno
import os
import socket
import struct
import threading
from collections.abc import Iterable, Iterator
from concurrent.futures import ThreadPoolExecutor
from functools import cache

from flota.base.files.descriptors import Closing
from flota.overlay.errors import KernelRefused
from flota.overlay.kernel import namespaces
from flota.overlay.kernel.nft_messages import HEADER, transaction

_NETLINK_NETFILTER = 12
_SO_SNDBUFFORCE = 32
_ERROR = 2  # NLMSG_ERROR
# The header of an answer, and the error in it (0: none).
_ANSWER = struct.Struct(f"{HEADER.format}i")
# MAX_CLOSING threads close sockets in the background. Once MAX_WAITING sockets are pending, `commit` closes its socket
# itself.
MAX_CLOSING, MAX_WAITING = 8, 256
_places = threading.BoundedSemaphore(MAX_WAITING)


@cache
def closer(user: str) -> ThreadPoolExecutor:
    """Return the thread pool that closes sockets for `user`. It lasts until the process exits."""
    return ThreadPoolExecutor(MAX_CLOSING, f"{user}-closer", initializer=_go_home)


def _go_home() -> None:
    """Move a new pool thread to the node's namespace. An inherited task namespace would live as long as the thread."""
    with Closing(os.open("/proc/self/ns/net", os.O_RDONLY | os.O_CLOEXEC)) as home:
        namespaces.enter(home)


class Connection:
    """A socket to nf_tables in the creating thread's namespace, which it keeps alive. Any thread may use it."""

    def __init__(self) -> None:
        self._socket = socket.socket(socket.AF_NETLINK, socket.SOCK_RAW | socket.SOCK_CLOEXEC, _NETLINK_NETFILTER)
        self._lock = threading.Lock()
        self._largest = 0

    def commit(self, messages: Iterable[bytes]) -> None:
        """Apply the messages atomically. They are in effect on return. Raises KernelRefused, OSError."""
        data = transaction(messages)
        with self._lock:
            if len(data) > self._largest:
                # A transaction is one packet.
                self._socket.setsockopt(socket.SOL_SOCKET, _SO_SNDBUFFORCE, 2 * len(data))
                self._largest = len(data)
            self._socket.send(data)
            # By the time `send` returns, the kernel has answered the last message and every rejected one.
            errors = list(self._errors())
        if refusal := next(filter(None, errors), 0 if errors else errno.EIO):
            raise KernelRefused("nftables", refusal, os.strerror(refusal))

    def lacks(self, request: bytes) -> bool:
        """Whether the object that a get request names does not exist. Raises OSError."""
        with self._lock:
            self._socket.send(request)
            return next(self._errors(), 0) == errno.ENOENT

    def close(self) -> None:
        with self._lock:
            self._socket.close()

    def close_soon(self) -> None:
        """Close the socket in the background, without blocking."""
        closer("nf_tables").submit(self.close)

    def _errors(self) -> Iterator[int]:
        """Yield the error number of each queued answer, or 0."""
        while True:
            try:
                _, kind, *_, error = _ANSWER.unpack(self._socket.recv(_ANSWER.size, socket.MSG_DONTWAIT))
            except BlockingIOError:
                return
            except OSError as overflow:
                if overflow.errno != errno.ENOBUFS:
                    raise
                # Read on, or the next request would get the remaining answers.
                kind, error = _ERROR, -errno.ENOBUFS
            yield -error if kind == _ERROR else 0


def commit(messages: Iterable[bytes]) -> None:
    """Like Connection.commit, for a single transaction."""
    kernel = Connection()
    try:
        kernel.commit(messages)
    finally:
        if _places.acquire(blocking=False):
            closer("nf_tables").submit(_close, kernel)
        else:
            kernel.close()


def _close(kernel: Connection) -> None:
    kernel.close()
    _places.release()
