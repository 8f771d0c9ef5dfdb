"""HAProxy reuses its connections to tasks. Runs on loopback."""

from dataclasses import replace

from tests.cluster.reverse_proxy.loopback import Program, ReverseProxy, service, serving, state_of
from tests.cluster.waiting import wait_until


def test_connections_to_a_task_added_at_run_time_are_reused_and_closed_on_its_removal(front: ReverseProxy) -> None:
    accepted, closed = [], []

    class Counting(Program):
        def handle(self) -> None:
            accepted.append(self)
            super().handle()
            closed.append(self)

    def serve(task: str, port: int) -> None:
        made = front.configuration(state_of([service("web", "web.test", port=port)]))
        servers = {backend: {task: f"127.0.0.1:{port}"} for backend in made.servers}
        front.run(front.proxy.apply(replace(made, servers=servers)))

    def is_removed() -> bool:
        front.run(front.proxy.remove_idle())
        return not front.proxy._servers.idle

    with serving() as first, serving(Counting) as later:
        serve("first", first)
        process = front.proxy.pid
        serve("later", later)
        assert {front.ask("web.test").seen["port"] for _ in range(20)} == {later}
        assert len(accepted) == 1

        serve("last", first)
        wait_until(lambda: is_removed() and closed == accepted, "the server and its connection are gone")
        assert (front.ask("web.test").seen["port"], front.proxy.pid, front.proxy.alive) == (first, process, True)
