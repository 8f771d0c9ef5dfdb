"""Sends transactions to nf_tables, the kernel's part of nftables; nft_messages encodes them. Blocking: call it on a
thread that is in the namespace in question.

Closing a socket of nf_tables blocks until no reader uses the rules that were replaced (RCU), ten milliseconds and more:
other threads do that.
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
# Sockets that are closed at a time, and that wait for it at most: with more of them, `commit` closes its own.
MAX_CLOSING, MAX_WAITING = 8, 256
_places = threading.BoundedSemaphore(MAX_WAITING)


@cache
def closer(user: str) -> ThreadPoolExecutor:
    """Threads that close one user's sockets in parallel. They end with the process."""
    return ThreadPoolExecutor(MAX_CLOSING, f"{user}-closer", initializer=_go_home)


def _go_home() -> None:
    """Leave the namespace of the thread that started this one: a task's would last as long as this thread."""
    home = os.open("/proc/self/ns/net", os.O_RDONLY | os.O_CLOEXEC)
    try:
        namespaces.enter(home)
    finally:
        os.close(home)


def commit(messages: Iterable[bytes]) -> None:
    """Carry out all of them or none; they are in force when it returns. Raises KernelRefused."""
    data = transaction(messages)
    kernel = socket.socket(socket.AF_NETLINK, socket.SOCK_RAW | socket.SOCK_CLOEXEC, _NETLINK_NETFILTER)
    try:
        # A transaction is one packet.
        kernel.setsockopt(socket.SOL_SOCKET, _SO_SNDBUFFORCE, 2 * len(data))
        kernel.send(data)
        # The kernel has answered before `send` returns: to the last message, and to each that it refuses.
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
