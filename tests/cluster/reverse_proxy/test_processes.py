"""HAProxy's processes fit the node's memory, and follow updates of the program. Runs on loopback."""

import os
import re
import shutil
import subprocess
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack
from pathlib import Path
from threading import Event

import pytest

from flota.base import conditions
from flota.base.conditions import Conditions
from flota.base.http_requests import get_from
from flota.base.processes import memory_budgets
from flota.reverse_proxy import capacity, self_check
from flota.reverse_proxy import haproxy as module
from flota.reverse_proxy.admin import ask
from flota.reverse_proxy.frontends import PROBE_HOST
from tests.cluster.reverse_proxy.loopback import service, state_of
from tests.cluster.waiting import wait_until


def routed(port, timeout=10):
    return state_of([service("web", f"a.test,timeout={timeout}s", port=port)])


def install(file, content):
    """Replace a file as dpkg does."""
    (new := file.with_name("new")).write_bytes(content)
    new.chmod(0o755)
    new.replace(file)


def open_connections(front):
    return int(re.search(r"CurrConns: (\d+)", front.run(ask(front.proxy.directory / "admin", "show info")))[1])


def test_only_the_newest_replaced_processes_keep_their_connections(front, program, monkeypatch):
    monkeypatch.setattr(memory_budgets, "total_memory", lambda: 512 << 20)
    with ExitStack() as stack:
        visitors = []
        for number in range(8):
            front.serve(routed(program, 10 + number))
            visitors.append(stack.enter_context(front.connect(False)))
            wait_until(lambda: open_connections(front), "the connection is accepted")
        assert "\nMaxconn: 2848\n" in front.run(ask(front.proxy.directory / "admin", "show info"))
        assert [front.ask("a.test/", over=one).status for one in visitors[3:]] == [200] * 5
        for one in visitors[:3]:
            with pytest.raises(ConnectionError):
                front.ask("a.test/", over=one)


def test_the_proxy_answers_the_request_that_checks_it(front, program):
    front.serve(routed(program))
    assert front.run(get_from(("127.0.0.1", front.ports[False]), "/", PROBE_HOST)).status == 204


def test_a_proxy_at_its_connection_limit_is_reported(front, program, monkeypatch):
    monkeypatch.setattr(capacity, "max_connections", lambda: 20)
    front.serve(routed(program))
    admin = front.proxy.directory / "admin"
    assert front.run(self_check.shortage(admin)) == ""
    with ExitStack() as stack:
        for _ in range(21):
            stack.enter_context(front.connect(False))
        wait_until(lambda: "20 of its 20 connections" in front.run(self_check.shortage(admin)), "it is full")


def test_an_update_loses_no_request_even_if_it_is_broken(front, program, monkeypatch, tmp_path):
    found = Conditions()
    monkeypatch.setattr(conditions, "report", lambda *words, **_: found.report(*words, after=0))
    monkeypatch.setattr(conditions, "clear", found.clear)
    monkeypatch.setattr(module, "_UPDATE_INTERVAL", 0)
    library, binary = tmp_path / "libextra.so.1", tmp_path / "haproxy"
    libc = re.search(r"(/\S+)/libc\.so", subprocess.check_output(["ldd", "/bin/sh"], text=True))[1]
    shutil.copy(f"{libc}/libdl.so.2", library)
    working = f'#!/bin/sh\nLD_PRELOAD={library} exec {module.installed()} "$@"\n'.encode()
    install(binary, working)
    monkeypatch.setenv("PATH", str(tmp_path), prepend=os.pathsep)
    wanted, done = front.configuration(routed(program)), Event()

    def is_replaced():
        before = front.proxy.pid
        front.run(front.proxy.apply(wanted))
        return front.proxy.pid != before

    def visit():
        statuses = set()
        while not statuses or not done.is_set():
            statuses.add(front.ask("a.test/", over=front.connect(False)).status)
        return statuses

    assert [is_replaced(), is_replaced()] == [True, False]
    with ThreadPoolExecutor() as threads:
        visitor = threads.submit(visit)
        try:
            install(binary, b"#!/bin/sh\necho damaged >&2; exit 1\n")
            assert not is_replaced()
            assert [one.cause for one in found.listed()] == ["haproxy does not start: damaged"]
            found.retain(conditions.Code.COMPONENT_FAILING)
            install(binary, Path("/bin/sh").read_bytes()[:8192])
            assert not is_replaced()
            assert f"{binary} crashed" in found.listed()[0].cause
            found.retain(conditions.Code.COMPONENT_FAILING)
            install(binary, b"#!/bin/sh\nexec sleep 600\n")
            with monkeypatch.context() as patch:
                patch.setattr(module, "_LIMIT", 0.2)
                assert not is_replaced()
                assert "did not answer in time" in found.listed()[0].cause
                found.retain(conditions.Code.COMPONENT_FAILING)
                # A second attempt would be reported again.
                assert (is_replaced(), found.listed()) == (False, [])
            install(binary, b"#!/bin/sh\nexit 1\n")
            assert (is_replaced(), len(found.listed())) == (False, 1)
            for file, content in ((binary, working), (library, library.read_bytes())):
                install(file, content)
                assert [is_replaced(), is_replaced()] == [True, False]
        finally:
            done.set()
    assert (visitor.result(), found.listed()) == ({200}, [])
