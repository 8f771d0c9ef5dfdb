"""Which responses through a real HAProxy on loopback make a route fail."""

from http.server import BaseHTTPRequestHandler

from flota.reverse_proxy.failing_routes import FailureRates, read_counters
from flota.reverse_proxy.spare_backends import Spares
from tests.cluster.reverse_proxy.loopback import ReverseProxy, service, serving, state_of


class StatusOfPath(BaseHTTPRequestHandler):
    def do_GET(self) -> None:
        self.send_response_only(int(self.path[1:4]))
        if self.path.endswith("retry"):
            self.send_header("Retry-After", "60")
        self.send_header("Content-Length", "0")
        self.end_headers()


def test_errors_are_reported_by_status_but_not_scanners_and_maintenance_pages(front: ReverseProxy) -> None:
    paths = {"limited": "502", "added": "500", "busy": "503", "broken": "500-retry"}
    harmless = {"good": "200", "missing": "404", "method": "501", "version": "505", "planned": "503-retry"}
    spares, rates = Spares(front.proxy.directory / "spares"), FailureRates()
    with serving(StatusOfPath) as port:
        # A rate limit uses a stick table too.
        first = service("first", "limited.test,max-requests=1000", port=port)
        front.serve(spares.assign(state_of([first])))
        pid = front.proxy.pid
        added = service("added", *(f"{name}.test" for name in paths | harmless if name != "limited"), port=port)
        front.serve(state := spares.assign(state_of([first, added])))
        assert front.proxy.pid == pid
        for now in range(0, 40, 10):
            for name, path in 3 * list((paths | harmless).items()):
                assert front.ask(f"{name}.test/{path}").status == int(path[:3])
            found = rates.read(pid, *front.run(read_counters(front.proxy.directory / "admin")), state.targets, now)
    assert {target.place: cause for target, cause in found} == {
        f"{name}.test": f"12 of 12 requests got {path[:3]} from its tasks" for name, path in paths.items()
    }
