"""The dashboard's host in a real HAProxy: no router gets its requests."""

from flota.specs.routing.reverse_proxy import DASHBOARD
from tests.cluster.reverse_proxy.loopback import ReverseProxy, service, state_of


def test_no_router_outranks_the_dashboard_and_http_is_redirected(front: ReverseProxy, program: int) -> None:
    labels = {"traefik.http.routers.all.rule": "PathPrefix(`/`)", "traefik.http.routers.all.priority": "1000000"}
    dashboard = service(DASHBOARD, "admin.tls.test", port=8443)
    front.serve(state_of([service("greedy", labels=labels, port=program), dashboard], tasks=0))
    assert front.ask("http://admin.tls.test/x").headers["location"] == "https://admin.tls.test/x"
    assert "location" not in front.ask("http://other.tls.test/x").headers


def test_no_router_refuses_the_requests_of_the_dashboard(front: ReverseProxy, program: int) -> None:
    labels = {"traefik.http.routers.all.rule": "Query(`q`, `1`)"}
    dashboard = service(DASHBOARD, "admin.tls.test", port=8443)
    front.serve(state_of([service("picky", labels=labels, port=program), dashboard], tasks=0))
    assert [front.ask(f"http://{host}.tls.test/?q=a;b").status for host in ("other", "admin")] == [400, 308]
