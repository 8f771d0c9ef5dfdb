"""Each test shows the fault of grpcio that one module of flota/rpc/grpc_workarounds avoids.

If a test fails with a new grpcio, that fault may be fixed: see "Raising the bound of grpcio" in CONTRIBUTING.md.
"""

import os
import signal
import subprocess
import sys

import grpc.aio
import pytest
import uvloop

from flota.rpc.grpc_workarounds import accepting
from flota.rpc.grpc_workarounds.draining_loop import DrainingLoop
from tests.certificates import certificate_for
from tests.unit.rpc import plain_grpc
from tests.unit.rpc.busy_loop import CALLS, iterations_for_calls


def provoke(*arguments, **variables):
    command = [sys.executable, "-m", plain_grpc.__name__, *arguments]
    return subprocess.run(command, env=os.environ | variables, capture_output=True, text=True, timeout=200)


def test_accepting_is_needed_because_a_server_accepts_one_call_at_a_time():
    assert iterations_for_calls(grpc.aio.server, DrainingLoop) > CALLS


@pytest.mark.slow
def test_draining_loop_is_needed_because_a_loop_handles_one_completion_at_a_time(monkeypatch):
    monkeypatch.setattr(accepting, "_STREAMS", frozenset({"/a.B/C"}))
    assert iterations_for_calls(lambda: accepting.AcceptingServer([], []), uvloop.Loop) > CALLS


@pytest.mark.slow
def test_ended_streams_is_needed_because_a_failed_send_hides_the_servers_reason():
    assert provoke("refused_stream").stdout == "Internal error from Core\n"


@pytest.mark.slow
@pytest.mark.skipif(len(os.sched_getaffinity(0)) < 2, reason="the race needs two processors")
def test_certificate_fetcher_is_needed_because_a_replacement_crashes_concurrent_handshakes(tmp_path):
    file = tmp_path / "server.pem"
    file.write_bytes(certificate_for("localhost"))
    # These settings make glibc overwrite freed memory at once.
    ended = provoke("replaced_certificates", file, MALLOC_PERTURB_="165", GLIBC_TUNABLES="glibc.malloc.tcache_count=0")
    assert -ended.returncode in (signal.SIGABRT, signal.SIGSEGV, signal.SIGBUS), ended.stderr[-500:]
