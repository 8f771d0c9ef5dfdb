"""libnftables in many threads: no two threads share a copy of the library, and each works in its own namespace."""

import ctypes
import os
import threading
from concurrent.futures import ThreadPoolExecutor
from functools import cache
from pathlib import Path

import pytest

from flota.overlay import KernelRefused
from flota.overlay.kernel import libnftables, namespaces, nf_tables

THREADS = 4


def test_threads_do_not_share_the_librarys_variables(tmp_path: Path) -> None:
    begin = threading.Barrier(THREADS)

    def work(number: int) -> tuple[int | None, str]:
        home = namespaces.current()
        with namespaces.created(tmp_path / f"ns{number}", home):
            begin.wait(60)
            for version in range(10 * number + 10):
                libnftables.load(f"table ip t{number} {{ chain c{version} {{ }}; }}")
            listing = libnftables.load("list ruleset")
        namespaces.forget(tmp_path / f"ns{number}")
        with libnftables._library() as library:
            begin.wait(60)
            return ctypes.cast(library.nft_ctx_new, ctypes.c_void_p).value, listing

    with ThreadPoolExecutor(THREADS) as pool:
        results = list(pool.map(work, range(THREADS)))
    # Each copy of the library has its own ruleset generation counter.
    assert len({address for address, _ in results}) == THREADS
    for number, (_, listing) in enumerate(results):
        assert listing.count("table") == 1
        assert listing.count("chain") == 10 * number + 10


def test_an_idle_library_copy_is_reused(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(libnftables, "_idle", [])
    with libnftables._library() as first, libnftables._library() as second:
        assert first is not second
    for _ in range(20):
        with ThreadPoolExecutor(1) as pool:
            pool.submit(libnftables.load, "list tables").result()
    while libnftables._closing:
        pass
    assert {id(first), id(second)} <= set(map(id, libnftables._idle))
    assert len(libnftables._idle) <= nf_tables.MAX_CLOSING


def test_loading_rules_does_not_wait_for_sockets_to_close(tmp_path: Path) -> None:
    home, freed = namespaces.current(), threading.Event()
    with namespaces.created(tmp_path / "ns", home):
        libnftables.load("table ip t { chain c { }; }")
        # Occupy the closer threads, so that no socket is closed.
        for _ in range(nf_tables.MAX_CLOSING):
            nf_tables.closer("libnftables").submit(freed.wait, 60)
        libnftables.load("add rule ip t c accept; flush chain ip t c")
        assert "chain c" in libnftables.load("list ruleset")
        freed.set()
    namespaces.forget(tmp_path / "ns")


def test_closer_threads_do_not_keep_a_namespace_alive(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(libnftables, "closer", cache(nf_tables.closer.__wrapped__))

    def load() -> int:
        with namespaces.created(tmp_path / "ns", namespaces.current()):
            # The first load starts a closer thread, which inherits its parent's namespace.
            libnftables.load("table ip t { chain c { }; }")
            return os.stat("/proc/thread-self/ns/net").st_ino

    with ThreadPoolExecutor(1) as pool:
        left = pool.submit(load).result()
    namespaces.forget(tmp_path / "ns")
    while libnftables._closing:
        pass
    assert left not in {os.stat(thread / "ns/net").st_ino for thread in Path("/proc/self/task").iterdir()}


def test_a_refused_command_raises_the_librarys_message() -> None:
    with pytest.raises(KernelRefused, match="syntax error"):
        libnftables.load("add nonsense")
