"""The access log of a real HAProxy on loopback keeps its lines."""

from dataclasses import replace

from flota.reverse_proxy import log_writer
from flota.reverse_proxy.haproxy import Proxy
from tests.cluster.reverse_proxy.loopback import ReverseProxy, service, state_of
from tests.cluster.waiting import wait_until


def paths(front: ReverseProxy) -> list[str]:
    """The logged paths, from the oldest file on."""
    files = [*sorted(front.proxy.directory.glob("access.*")), *front.proxy.directory.glob("access")]
    # HAProxy also writes notices, which readers skip.
    lines = [line for file in files for line in file.read_text().splitlines() if line[0].isdigit()]
    return [line.split()[4].partition("/")[2] for line in lines]


def test_lines_outlast_reloads_restarts_and_rotation(front: ReverseProxy, program: int) -> None:
    state = state_of([service("web", "a.test,access-log", port=program)])
    log, expected = front.proxy.directory / "access", []

    def visit(path: str, over=None) -> None:
        assert front.ask(f"a.test/{path}", over=over).status == 200
        expected.append(path)

    def assert_logged() -> None:
        wait_until(lambda: sorted(paths(front)) == sorted(expected), f"the log has {expected}")

    front.serve(state)
    with front.connect(False) as kept:
        visit("first")
        state = replace(state, trusted_proxies=("10.0.0.0/8",))
        front.serve(state)
        visit("second")
        visit("replaced", kept)
    assert_logged()

    first_worker = front.proxy
    (writer,) = first_worker._access_log._writers
    front.proxy = Proxy(first_worker.directory, first_worker._inside)
    front.run(front.proxy.restore(front.configuration(state)))
    front.serve(state)
    assert (front.proxy.pid, front.proxy._access_log._writers) == (first_worker.pid, []), "both are adopted"
    writer.kill()
    writer.wait()
    visit("without-writer")
    front.serve(state)
    assert_logged()

    with log.open("a") as file:
        file.write(f"1 b c GET a.test/full {'x' * log_writer.LARGEST}\n")
    expected.append("full")
    for number in range(20):
        visit(f"late-{number}")
    assert_logged()
    assert log.stat().st_size < 10_000

    (writer,) = front.proxy._access_log._writers
    front.proxy = first_worker
    for process in first_worker._processes:
        process.kill()
    assert writer.wait(30) == 0, "the writer ends with HAProxy"
