"""The process that checks passwords for HAProxy, whose own threads must never compute a slow hash.

Like HAProxy, it outlives the worker. Its standard input is the listening socket. passwords.lua sends one line for each
connection, `SERVICE ROUTE CLIENT HASH HEX_PASSWORD`, and receives `correct`, `wrong`, or nothing. HAProxy of a later
release may talk to this process, so the protocol must not change.
"""

import asyncio
import base64
import ctypes
import hashlib
import hmac
import os
import resource
import socket
import time
from collections import Counter
from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor
from contextlib import closing, suppress
from functools import partial
from weakref import WeakValueDictionary

from flota.base.fairness import FairLimiter

# The maximum number of queued checks per route, and per client address of a route.
MAX_ROUTE_CHECKS, MAX_CLIENT_CHECKS = 128, 16
# The verdict cache's lifetime in seconds, and its maximum size.
_VERDICT_TTL, _MAX_VERDICTS = 600.0, 10_000
# Seconds that a password check may stay queued.
_QUEUE_TIMEOUT = 25.0
_NOBODY, _NICENESS = 65534, 5

_ALPHABET = b"./0123456789ABCDEFGHIJKLMNOPQRSTUVWXYZabcdefghijklmnopqrstuvwxyz"
_APR1 = b"$apr1$"
# The order in which apr1 encodes the bytes of its digest.
_APR1_GROUPS = ((0, 6, 12), (1, 7, 13), (2, 8, 14), (3, 9, 15), (4, 10, 5), (11,))
# Bytes of `struct crypt_data`: 32 KiB in libxcrypt, a little over 128 KiB in glibc.
_CRYPT_DATA_BYTES = 256 << 10

_crypt_r = ctypes.CDLL("libcrypt.so.1").crypt_r
_crypt_r.restype = ctypes.c_char_p


def matches(password: bytes, hashed: bytes) -> bool:
    """Whether the password has this htpasswd hash. Blocks for up to a few seconds; other threads run meanwhile.

    crypt(3) knows all formats but Apache's own two: unsalted SHA-1, and apr1 (apr_md5.c in apr-util).
    """
    if hashed.startswith(b"{SHA}"):
        computed = b"{SHA}" + base64.b64encode(hashlib.sha1(password).digest())
    elif hashed.startswith(_APR1):
        computed = _apr1(password, hashed.split(b"$")[2])
    elif b"\0" in password:
        # crypt(3) would ignore the rest of the password.
        return False
    else:
        data = ctypes.create_string_buffer(_CRYPT_DATA_BYTES)
        computed = _crypt_r(password, hashed, data) or b""
    return hmac.compare_digest(computed, hashed)


def _apr1(password: bytes, salt: bytes) -> bytes:
    length, mixed = len(password), hashlib.md5(password + salt + password).digest()
    bits = b"".join(b"\0" if length >> bit & 1 else password[:1] for bit in range(length.bit_length()))
    digest = hashlib.md5(password + _APR1 + salt + (mixed * (length // 16 + 1))[:length] + bits).digest()
    for number in range(1000):
        first, last = (password, digest) if number % 2 else (digest, password)
        digest = hashlib.md5(first + (salt if number % 3 else b"") + (password if number % 7 else b"") + last).digest()
    text = bytearray()
    for group in _APR1_GROUPS:
        value = int.from_bytes(bytes(digest[index] for index in group))
        text.extend(_ALPHABET[value >> 6 * digit & 63] for digit in range(len(group) + 1))
    return _APR1 + salt + b"$" + bytes(text)


class Checker:
    """Computes one hash at a time per route. Queueing is fair among a route's clients, and among services."""

    def __init__(self, threads: int, compare: Callable[[bytes, bytes], bool] = matches) -> None:
        self._compare = compare
        self._threads = ThreadPoolExecutor(threads)
        self._services = FairLimiter(threads, per_owner=max(1, threads - 1))
        self._routes = WeakValueDictionary[str, FairLimiter]()
        self._queued = Counter[tuple[str, str]]()
        # Running and finished checks with their expiry, oldest first. Their keys do not reveal passwords.
        self._checks: dict[bytes, tuple[float, asyncio.Task[bool | None]]] = {}
        self._secret = os.urandom(32)

    async def verdict(self, service: str, route: str, client: str, hashed: bytes, password: bytes) -> bool | None:
        """Whether the password is correct; None if too many checks are waiting."""
        key = hmac.digest(self._secret, b" ".join((route.encode(), hashed, password)), "sha256")
        self._expire()
        if key not in self._checks:
            if self._queued[route, ""] >= MAX_ROUTE_CHECKS or self._queued[route, client] >= MAX_CLIENT_CHECKS:
                return None
            queues = Counter([(route, ""), (route, client)])
            self._queued += queues
            check = asyncio.create_task(self._check(service, route, client, partial(self._compare, password, hashed)))
            check.add_done_callback(partial(self._finished, key, queues))
            self._checks[key] = time.monotonic() + _VERDICT_TTL, check
        return await asyncio.shield(self._checks[key][1])

    async def _check(self, service: str, route: str, client: str, compare: Callable[[], bool]) -> bool | None:
        clients = self._routes.setdefault(route, FairLimiter(1))
        with suppress(TimeoutError):
            async with asyncio.timeout(_QUEUE_TIMEOUT) as timeout, clients.slot(client), self._services.slot(service):
                timeout.reschedule(None)
                return await asyncio.get_running_loop().run_in_executor(self._threads, compare)
        return None

    def _finished(self, key: bytes, queues: Counter[tuple[str, str]], check: asyncio.Task[bool | None]) -> None:
        self._queued -= queues
        if check.cancelled() or check.exception() or check.result() is None:
            self._checks.pop(key, None)

    def _expire(self) -> None:
        while self._checks:
            oldest = next(iter(self._checks))
            if len(self._checks) <= _MAX_VERDICTS and self._checks[oldest][0] > time.monotonic():
                return
            del self._checks[oldest]

    async def answer(self, reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        """Serve one connection."""
        with closing(writer), suppress(OSError, ValueError):
            async with asyncio.timeout(_QUEUE_TIMEOUT):
                service, route, client, hashed, password = (await reader.readline()).decode().split(" ")
            is_correct = await self.verdict(service, route, client, hashed.encode(), bytes.fromhex(password))
            if is_correct is not None:
                writer.write(b"correct\n" if is_correct else b"wrong\n")


async def _serve() -> None:
    checker = Checker(threads=max(2, (os.cpu_count() or 1) // 2))
    server = await asyncio.start_unix_server(checker.answer, sock=socket.socket(fileno=0), backlog=socket.SOMAXCONN)
    _, max_files = resource.getrlimit(resource.RLIMIT_NOFILE)
    resource.setrlimit(resource.RLIMIT_NOFILE, (max_files, max_files))
    with suppress(PermissionError):
        os.setpriority(os.PRIO_PROCESS, 0, _NICENESS)
    if os.geteuid() == 0:
        os.setgroups([])
        os.setgid(_NOBODY)
        os.setuid(_NOBODY)
    await server.serve_forever()


if __name__ == "__main__":
    asyncio.run(_serve())
