"""libnftables, the library behind `nft`: one copy of it for each concurrent load.

The library keeps the generation of the ruleset it reads in a static variable. Two threads in two namespaces take each
other's generation for a change of the ruleset and read it again and again: with eight threads a load of some
milliseconds takes seconds. The dynamic loader treats a copy of the file in memory as another library, with separate
variables. Does not interpret the commands. Blocking: call it on a thread that is in the namespace in question.
"""

import ctypes
import os
import threading
from collections.abc import Iterator
from contextlib import contextmanager
from functools import cache
from pathlib import Path

from flota.base.small_files import write_all
from flota.overlay.errors import KernelRefused
from flota.overlay.kernel.nf_tables import MAX_CLOSING, closer

_NAME = "libnftables.so.1"


class _Address(ctypes.Structure):
    """As dladdr(3) fills it."""

    _fields_ = (
        ("file", ctypes.c_char_p),
        ("base", ctypes.c_void_p),
        ("symbol", ctypes.c_char_p),
        ("address", ctypes.c_void_p),
    )


def _place(library: ctypes.CDLL) -> _Address:
    """The file and the address that a library was loaded from and to."""
    function = ctypes.cast(library.nft_ctx_new, ctypes.c_void_p)
    found = _Address()
    if not ctypes.CDLL(None).dladdr(function, ctypes.byref(found)):
        raise KernelRefused("nftables", 0, f"the loader does not say where {_NAME} is")
    return found


@cache
def _file() -> Path:
    """Where the loader finds the library."""
    try:
        library = ctypes.CDLL(_NAME)
    except OSError as error:
        raise FileNotFoundError(f"{error}: install Debian's package nftables") from None
    return Path(os.fsdecode(_place(library).file))


def _copy() -> ctypes.CDLL:
    descriptor = os.memfd_create(_NAME)
    try:
        write_all(descriptor, _file().read_bytes())
        library = ctypes.CDLL(f"/proc/self/fd/{descriptor}")
    except BaseException:
        os.close(descriptor)
        raise
    # Otherwise it stays open: the loader takes two files of one name for one library.
    library.nft_ctx_new.restype = ctypes.c_void_p
    library.nft_ctx_new.argtypes = [ctypes.c_uint32]
    library.nft_ctx_free.argtypes = [ctypes.c_void_p]
    library.nft_ctx_buffer_output.argtypes = [ctypes.c_void_p]
    library.nft_ctx_buffer_error.argtypes = [ctypes.c_void_p]
    library.nft_ctx_get_output_buffer.argtypes = [ctypes.c_void_p]
    library.nft_ctx_get_output_buffer.restype = ctypes.c_char_p
    library.nft_ctx_get_error_buffer.argtypes = [ctypes.c_void_p]
    library.nft_ctx_get_error_buffer.restype = ctypes.c_char_p
    library.nft_run_cmd_from_buffer.argtypes = [ctypes.c_void_p, ctypes.c_char_p]
    return library


# Copies that no thread uses at the moment; the last one that was used is used again.
_idle: list[ctypes.CDLL] = []
# How many will be idle in a moment; with so many of them, loads wait for one rather than make another (a megabyte).
_closing = 0
_changed = threading.Condition()


def _take() -> ctypes.CDLL:
    with _changed:
        while not _idle and _closing >= MAX_CLOSING:
            _changed.wait()
        if _idle:
            return _idle.pop()
    return _copy()


def _give_back(library: ctypes.CDLL) -> None:
    with _changed:
        _idle.append(library)
        _changed.notify()


@contextmanager
def _library() -> Iterator[ctypes.CDLL]:
    """A copy that no other thread uses meanwhile."""
    library = _take()
    try:
        yield library
    finally:
        _give_back(library)


def _close(library: ctypes.CDLL, context: int) -> None:
    global _closing
    library.nft_ctx_free(context)
    with _changed:
        _closing -= 1
        _idle.append(library)
        _changed.notify()


def load(commands: str) -> str:
    """Run nft commands in the calling thread's namespace, all or none, and return what they print.

    They are in force when it returns. Raises KernelRefused.
    """
    global _closing
    library = _take()
    context = library.nft_ctx_new(0)
    if not context:
        _give_back(library)
        raise KernelRefused("nftables", 0, "libnftables could not be opened")
    try:
        library.nft_ctx_buffer_output(context)
        library.nft_ctx_buffer_error(context)
        if library.nft_run_cmd_from_buffer(context, commands.encode()) != 0:
            reason = library.nft_ctx_get_error_buffer(context) or b""
            raise KernelRefused("nftables", 0, reason.decode(errors="replace").strip())
        return (library.nft_ctx_get_output_buffer(context) or b"").decode()
    finally:
        with _changed:
            _closing += 1
        closer("libnftables").submit(_close, library, context)
