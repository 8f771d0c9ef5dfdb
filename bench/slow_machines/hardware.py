"""Slow disks and slow links for any program in a lab. They work below libc, which Go programs bypass."""

import ctypes
import fcntl
import os
import platform
import select
import socket
import struct
import threading
import time
from collections import deque
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, contextmanager, suppress
from random import Random

from flota.lab import Lab, kernel, layout, machine

# The numbers of seccomp, fsync and fdatasync.
_SYSTEM_CALLS = {"x86_64": (317, 74, 75), "aarch64": (277, 82, 83)}
# linux/seccomp.h. The flags are SPEC_ALLOW, NEW_LISTENER and WAIT_KILLABLE_RECV, with which no signal restarts a wait.
_SET_MODE_FILTER, _FILTER_FLAGS = 1, 4 | 8 | 32
_ALLOW, _NOTIFY, _CONTINUE = 0x7FFF0000, 0x7FC00000, 1
_RECEIVE, _SEND, _NOTIFICATION_SIZE = 0xC0502100, 0xC0182101, 80
# linux/bpf_common.h.
_LOAD, _JUMP_IF_EQUAL, _RETURN = 0x20, 0x15, 0x06
# linux/if_packet.h and linux/if_ether.h.
_SOL_PACKET, _VNET_HEADER, _IGNORE_OUTGOING, _ALL_PROTOCOLS = 263, 15, 23, 3


class SlowSyncs:
    """Delays fsync and fdatasync in the processes that this thread starts from now on (seccomp_unotify(2), Linux 5.19).

    A filter cannot be removed, so create only one. Its thread ends with the process.
    """

    def __init__(self) -> None:
        self._range = (0.0, 0.0)
        seccomp, fsync, fdatasync = _SYSTEM_CALLS[platform.machine()]
        instructions = [
            (_LOAD, 0, 0, 0),
            (_JUMP_IF_EQUAL, 2, 0, fsync),
            (_JUMP_IF_EQUAL, 1, 0, fdatasync),
            (_RETURN, 0, 0, _ALLOW),
            (_RETURN, 0, 0, _NOTIFY),
        ]
        code = ctypes.create_string_buffer(b"".join(struct.pack("HBBI", *fields) for fields in instructions))
        program = struct.pack("HP", len(instructions), ctypes.addressof(code))
        self._listener = ctypes.CDLL(None, use_errno=True).syscall(seccomp, _SET_MODE_FILTER, _FILTER_FLAGS, program)
        if self._listener < 0:
            raise RuntimeError(f"cannot delay syncs, which needs Linux 5.19: {os.strerror(ctypes.get_errno())}")
        threading.Thread(target=self._serve, daemon=True).start()

    @contextmanager
    def taking(self, shortest: float, longest: float) -> Iterator[None]:
        self._range = (shortest, longest)
        try:
            yield
        finally:
            self._range = (0.0, 0.0)

    def _serve(self) -> None:
        random = Random(0)
        while True:
            notification = bytearray(_NOTIFICATION_SIZE)
            # ENOENT means that the caller was killed meanwhile.
            with suppress(FileNotFoundError, InterruptedError):
                fcntl.ioctl(self._listener, _RECEIVE, notification)
                delay = random.uniform(*self._range)
                threading.Timer(delay, self._release, struct.unpack_from("Q", notification)).start()

    def _release(self, call_id: int) -> None:
        with suppress(FileNotFoundError):
            fcntl.ioctl(self._listener, _SEND, struct.pack("QqiI", call_id, 0, 0, _CONTINUE))


@contextmanager
def slow_links(lab: Lab, round_trip: float, loss: float) -> Iterator[None]:
    """Delay the frames between the lab's nodes, and drop the fraction `loss`. Not every kernel has netem."""
    stop = threading.Event()
    with ThreadPoolExecutor(1) as thread:
        relaying = thread.submit(_relay, lab, round_trip / 2, loss, stop)
        try:
            for name in lab.nodes:
                lab.partition([name], [other for other in lab.nodes if other != name], one_way=True)
            yield
        finally:
            stop.set()
            lab.heal()
        relaying.result()


def _relay(lab: Lab, delay: float, loss: float, stop: threading.Event) -> None:
    """Act as a hub between the ports of the lab's switch, in whose network namespace this thread stays."""
    kernel.enter(f"/proc/{machine.find(lab.name)[layout.SWITCH]}/ns/net", kernel.CLONE_NEWNET)
    random = Random(0)
    queue: deque[tuple[float, socket.socket, bytes]] = deque()
    with ExitStack() as stack:
        ports = [stack.enter_context(socket.socket(socket.AF_PACKET, socket.SOCK_RAW)) for _ in lab.nodes]
        for port, name in zip(ports, lab.nodes, strict=True):
            # The header carries a frame's pending checksum and segmentation offloads.
            port.setsockopt(_SOL_PACKET, _VNET_HEADER, 1)
            port.setsockopt(_SOL_PACKET, _IGNORE_OUTGOING, 1)
            port.bind((name, _ALL_PROTOCOLS))
        while not stop.is_set():
            timeout = max(0.0, queue[0][0] - time.monotonic()) if queue else 0.1
            for port in select.select(ports, [], [], timeout)[0]:
                frame = port.recv(1 << 17)
                if random.random() >= loss:
                    queue.append((time.monotonic() + delay, port, frame))
            while queue and queue[0][0] <= time.monotonic():
                _, source, frame = queue.popleft()
                for port in ports:
                    if port is not source:
                        port.send(frame)
