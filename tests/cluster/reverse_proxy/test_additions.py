"""A real HAProxy on loopback accepts new routes and certificates at run time."""

import ssl
from dataclasses import replace

import pytest

from flota.reverse_proxy.configuration import configuration
from flota.reverse_proxy.haproxy import Proxy
from flota.reverse_proxy.spare_backends import Spares
from flota.v1.objects_pb2 import Service
from tests.certificates import certificate_for
from tests.cluster.reverse_proxy.loopback import APR1, ReverseProxy, service, serving, shows, state_of


def test_new_routes_and_certificates_need_no_new_process(
    front: ReverseProxy, haproxy: tuple[int, int], program: int
) -> None:
    spares = Spares(front.proxy.directory / "spares")
    # Guarded paths and routers have maps of their own, which name all routes.
    services = [
        service("old", "old.test", f"old.test/admin,user=ann:{APR1}", port=program),
        service("labels", labels={"traefik.http.routers.r.rule": "Host(`labels.test`)"}, port=program),
    ]
    certificates: dict[str, bytes] = {}

    def serve(*new: Service) -> int:
        services.extend(new)
        front.serve(spares.assign(replace(state_of(services), certificates=dict(certificates))))
        spares.save()
        return front.proxy.pid

    pid = serve()
    with serving() as other:
        assert serve(service("new", "new.test", "old.test/new;x", port=other)) == pid
        assert [front.ask(url).seen["port"] for url in ("new.test", "old.test/new;x/y", "old.test/x")] == [
            other, other, program,
        ]  # fmt: skip
        assert (front.ask("old.test/admin").status, front.ask("none.test").status) == (401, 404)
        certificates["new"] = certificate_for("new.test")
        assert serve() == pid
        assert shows(front, "new.test", certificates["new"])
        assert (front.ask("new.test").status, front.ask("https://new.test").seen["port"]) == (308, other)
        assert front.ask("old.test").status == 200

        # A restarted worker adopts the process, including its run-time additions.
        wanted = front.configuration(
            Spares(front.proxy.directory / "spares").assign(replace(state_of(services), certificates=certificates))
        )
        successor = Proxy(front.proxy.directory, front._inside)
        front.run(successor.restore(wanted))
        assert successor.pid == pid

        # HAProxy refuses a command that exceeds its buffer, so this certificate needs a new process. 3.4 takes it.
        certificates["large"] = certificate_for(*(f"h{number}.large.test" for number in range(1500)))
        assert (serve() == pid) == (haproxy >= (3, 4))
        assert shows(front, "h1499.large.test", certificates["large"])
        assert front.ask("https://new.test").seen["port"] == other
        del services[-1]
        serve()
        assert front.ask("https://new.test").status == 404


def test_the_first_certificate_is_served_only_for_its_names(front: ReverseProxy, program: int) -> None:
    state, pem = state_of([service("web", "a.test", port=program)]), certificate_for("a.test")
    ports = {"0.0.0.0:80": front.ports[False], "0.0.0.0:443": front.ports[True]}
    for certificates in ({}, {"a": pem}):
        made = configuration(replace(state, certificates=certificates), front.proxy.directory, "")
        for address, port in ports.items():
            made = replace(made, head=made.head.replace(address, f"127.0.0.1:{port}"))
        front.run(front.proxy.apply(made))
    assert shows(front, "a.test", pem)
    with pytest.raises(ssl.SSLError):
        front.connect(secure=True, name="b.test").close()
