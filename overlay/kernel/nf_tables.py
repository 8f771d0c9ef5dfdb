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

from flota.overlay.errors import KernelRefused
from flota.overlay.kernel import namespaces
from flota.overlay.kernel.nft_messages import HEADER, transaction

_NETLINK_NETFILTER = 12
_SO_SNDBUFFORCE = 32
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
    home = os.open("/proc/self/ns/net", os.O_RDONLY | os.O_CLOEXEC)
    try:
        namespaces.enter(home)
    finally:
        os.close(home)


def commit(messages: Iterable[bytes]) -> None:
    """Apply the messages atomically. They are in effect on return. Raises KernelRefused."""
    data = transaction(messages)
    kernel = socket.socket(socket.AF_NETLINK, socket.SOCK_RAW | socket.SOCK_CLOEXEC, _NETLINK_NETFILTER)
    try:
        # A transaction is one packet.
        kernel.setsockopt(socket.SOL_SOCKET, _SO_SNDBUFFORCE, 2 * len(data))
        kernel.send(data)
        # By the time `send` returns, the kernel has answered the last message and every rejected one.
        errors = [-_ANSWER.unpack(answer)[-1] for answer in _received(kernel)]
    finally:
        if _places.acquire(blocking=False):
            closer("nf_tables").submit(_close, kernel)
        else:
            kernel.close()
    refusal = next(filter(None, errors), 0 if errors else errno.EIO)
    if refusal:
        raise KernelRefused("nftables", refusal, os.strerror(refusal))


def _close(kernel: socket.socket) -> None:
    kernel.close()
    _places.release()


def _received(kernel: socket.socket) -> Iterator[bytes]:
    while True:
        try:
            yield kernel.recv(_ANSWER.size, socket.MSG_DONTWAIT)
        except BlockingIOError:
            return
