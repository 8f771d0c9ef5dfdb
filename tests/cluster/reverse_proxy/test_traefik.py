"""The same labels and requests go to flota's reverse proxy and to a real Traefik, which reads them from Docker's API.

Both must agree on access and routing. docs/reference/traefik.md lists the intended differences. flota is stricter in
each of them, and the test counts them.
"""

import http.client
import http.server
import json
import subprocess
import threading
from collections import Counter
from collections.abc import Iterable, Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, closing, contextmanager, suppress
from itertools import chain, product
from pathlib import Path

import pytest

from flota.cli.output.routes import request_of
from flota.specs.routing.matching import has_host, replace_all, route_for
from flota.specs.routing.reverse_proxy import MAX_MATCHES
from flota.v1.routes_pb2 import HttpRoute
from tests.cluster.reverse_proxy.label_sets import TLS_OPTIONS, LabelSet, label_set
from tests.cluster.reverse_proxy.loopback import (
    NEWEST_IN_SOAK,
    Answer,
    ReverseProxy,
    Visitor,
    free_ports,
    service,
    serving,
    state_of,
)
from tests.cluster.waiting import wait_until
from tests.examples import soak
from tests.needs import TOOLS

pytestmark = pytest.mark.needs("traefik")
SETS_AT_ONCE, VISITORS = 100, 6
NO_HANDSHAKE = Answer(403, http.client.HTTPMessage(), b"no handshake")
LISTS = ("users", "sourcerange", "prefixes", "middlewares", "authResponseHeaders")


@contextmanager
def docker_api(services: dict[str, dict[str, str]]) -> Iterator[int]:
    """A minimal Docker API from which Traefik discovers containers on loopback with these labels."""
    ended = threading.Event()

    class Docker(http.server.BaseHTTPRequestHandler):
        def do_GET(self) -> None:
            *_, name, last = self.path.partition("?")[0].split("/")
            answer: object = {"ApiVersion": "1.44", "Version": "25.0.0"}
            if (name, last) == ("containers", "json"):
                answer = [{"Id": one} for one in services]
            elif last == "json":
                answer = {
                    "Id": name, "Name": f"/{name}", "State": {"Running": True, "Status": "running"},
                    "Config": {"Labels": services[name]}, "HostConfig": {"NetworkMode": "net"},
                    "NetworkSettings": {"Networks": {"net": {"IPAddress": "127.0.0.1"}}},
                }  # fmt: skip
            self.send_response(200)
            self.send_header("Api-Version", "1.44")
            self.end_headers()
            if last == "events":
                ended.wait()
            elif self.command == "GET":
                self.wfile.write(json.dumps(answer).encode())

        do_HEAD = do_GET

        def log_message(self, format: str, *args: object) -> None: ...

    with serving(Docker) as port:
        yield port
        ended.set()


def file_of(sets: list[LabelSet]) -> bytes:
    """The middlewares called @file, in YAML's subset JSON."""
    middlewares: dict = {"unused": {"compress": {}}}
    for name, options in (item for one in sets for item in one.file.items()):
        for key, value in options.items():
            *outer, last = [name, *key.split(".")]
            inner = middlewares
            for part in outer:
                inner = inner.setdefault(part, {})
            is_list = last in LISTS or key == "stripprefixregex.regex"
            inner[last] = value.split(",") if is_list else {} if last == "compress" else value
    return json.dumps({"http": {"middlewares": middlewares}, "tls": {"options": TLS_OPTIONS}}, indent=0).encode()


@contextmanager
def traefik(directory: Path, services: dict[str, dict[str, str]], file: bytes, *flags: str) -> Iterator[Visitor]:
    (directory / "file.yml").write_bytes(file)
    # This route responds once Traefik has read both providers.
    ready = {
        "traefik.http.routers.ready.rule": "Host(`ready`)",
        "traefik.http.routers.ready.middlewares": "unused@file",
        "traefik.http.routers.ready.service": "noop@internal",
        "traefik.http.services.ready.loadbalancer.server.port": "1",
    }
    *ports, vpn = free_ports(3)
    visitor = Visitor(*ports)

    def is_ready() -> bool:
        with suppress(OSError):
            return visitor.ask("ready").status == visitor.ask("https://ready").status == 418
        return False

    with docker_api(services | {"ready": ready}) as api, open(directory / "traefik.log", "wb") as log:
        command = [
            TOOLS["traefik"], "--global.checknewversion=false", "--global.sendanonymoususage=false",
            f"--entrypoints.web.address=127.0.0.1:{visitor.ports[False]}",
            f"--entrypoints.websecure.address=127.0.0.1:{visitor.ports[True]}", "--entrypoints.websecure.http.tls=true",
            f"--providers.docker.endpoint=tcp://127.0.0.1:{api}", f"--providers.file.filename={directory}/file.yml",
            "--providers.providersthrottleduration=10ms", f"--entrypoints.vpn.address=127.0.0.1:{vpn}", *flags,
        ]  # fmt: skip
        process = subprocess.Popen(command, stdout=log, stderr=log, env={})
        try:
            wait_until(is_ready, "Traefik has read the labels")
            yield visitor
        finally:
            visitor.close()
            process.kill()
            process.wait()


def outcome(answer: Answer) -> tuple:
    if answer.status == 200:
        return 200, *(answer.seen.get(key) for key in ("port", "target", "remote-user", "authorization"))
    # Hosts may differ in case.
    return answer.status, answer.headers.get("location", "").lower()


def best_answer(real: Visitor, request: dict[str, str]) -> Answer:
    """Return Traefik's response under any TLS server name that it accepts. A refused handshake counts as 403.

    Traefik chooses TLS options by the server name, and responds with 421 if they are not the host's.
    """
    answer = real.ask(**request)
    if answer.status != 421:
        return answer
    host = request_of(request["url"], "GET", [], "").host
    domain = ".".join(host.split(".")[-2:])
    for name in (host, *(f"{first}.{domain}" for first in ("a", "www", "b", "other"))):
        with suppress(OSError):
            answer = real.ask(**request, over=real.connect(True, request["source"], name, tls=request["tls"]))
            if answer.status != 421:
                return answer
    return NO_HANDSHAKE


def fails_tls_options(request: dict[str, str], route: HttpRoute, routes: list[HttpRoute]) -> bool:
    """Whether the client fails the TLS options of its router, or of another router for its host."""
    host, failed = request_of(request["url"], "GET", [], "").host, ["devices@file"]
    failed += ["modern@file"] if request["tls"] == "1.2" else []
    strict = [one for one in routes if one.router.tls_options in failed]
    named = {name for one in strict for name in (one.host, *(each.value for each in one.router.conditions)) if name}
    return route in strict or any(has_host(name, host) for name in named)


def intended(
    route: HttpRoute | None, routes: list[HttpRoute], request: dict[str, str], ours: Answer, theirs: Answer
) -> str:
    """Return the name of the difference if docs/reference/traefik.md documents it, or an empty string."""
    if route is None:
        return ""
    router, url = route.router, request["url"]
    if route.resolution.closed:
        has_reason = "missing@file" in router.middlewares or router.tls_options == "devices@file"
        return "closed" if ours.status == 403 and (has_reason or router.entry_points == ["vpn"]) else ""
    if ours.status == 403 and url.startswith("https:") and fails_tls_options(request, route, routes):
        return "TLS options that Traefik drops"
    if ours.status == 400 and any(
        step.HasField("strip") or step.HasField("rewrite") for step in route.resolution.steps
    ):
        return "a dot segment after a rewrite" if b"/." in theirs.body else ""
    if not url.startswith("http:") or not ours.headers.get("location", "").startswith("https:"):
        return ""
    if not route.resolution.http and theirs.status == 404:
        return "only HTTPS"
    return "a guard on HTTPS" if any("redirects to HTTPS" in note for note in route.resolution.notes) else ""


def judge(one: LabelSet, routes: list[HttpRoute], door: Visitor, real: Visitor) -> Iterator[str]:
    """Yield for each request the common status, the name of an intended difference, or "!" and a mismatch."""
    for request in one.requests:
        ours, theirs = door.ask(**request), best_answer(real, request)
        headers = [f"x-kind:{request['x_kind']}"] if "x_kind" in request else []
        route = route_for(request_of(request["url"], request["method"], headers, request["source"]), routes)
        if (route is None) != (ours.status == 404) or (ours.status == 200 and ours.seen["port"] != route.port):
            yield f"! `route explain` differs: {request}: flota {outcome(ours)}"
        elif outcome(ours) == outcome(theirs) or (ours.status, theirs) == (404, NO_HANDSHAKE):
            yield str(ours.status)
        else:
            difference = f"! {request}: flota {outcome(ours)}, Traefik {outcome(theirs)}"
            yield intended(route, routes, request, ours, theirs) or difference


def compare(front: ReverseProxy, directory: Path, seeds: Iterable[int]) -> Counter[str]:
    with ExitStack() as stack:
        login, *ports = (stack.enter_context(serving()) for _ in range(4))
        sets = [label_set(seed, ports, login) for seed in seeds]
        labels = {name: said for one in sets for name, said in one.services.items()}
        services = [service("localhost", "@auth"), *(service(name, labels=said) for name, said in labels.items())]
        state = state_of(services, file_of(sets))
        front.serve(state)
        real = stack.enter_context(traefik(directory, labels, file_of(sets)))

        def visit(some: list[LabelSet]) -> list[str]:
            verdicts: list[str] = []
            with closing(Visitor(*front.ports.values())) as ours, closing(Visitor(*real.ports.values())) as theirs:
                for one in some:
                    routes = [target.route for target in state.targets if target.service in one.services]
                    verdicts += judge(one, routes, ours, theirs)
            return verdicts

        with ThreadPoolExecutor(VISITORS) as pool:
            return Counter(chain.from_iterable(pool.map(visit, (sets[n::VISITORS] for n in range(VISITORS)))))


def differences(counts: Counter[str]) -> str:
    return "\n".join(line for line in counts if line.startswith("!"))


@pytest.mark.parametrize(
    "seeds", [range(30), *soak(range(first, first + SETS_AT_ONCE) for first in range(0, 2000, SETS_AT_ONCE))], ids=str
)
@NEWEST_IN_SOAK
def test_access_and_routing_match_traefik(front: ReverseProxy, tmp_path: Path, seeds: range) -> None:
    counts = compare(front, tmp_path, seeds)
    assert not differences(counts), differences(counts)
    assert all(counts[status] > 5 for status in ("200", "302", "401", "403", "404")), counts


def test_slashes_doubled_by_a_rewrite_match_traefik(front: ReverseProxy, tmp_path: Path) -> None:
    """Doubled slashes reach the backend, unless a prefix is stripped afterwards."""
    counts = compare(front, tmp_path, [1149, 1223, 1239])
    assert not differences(counts), differences(counts)


def test_mistyped_labels_admit_no_client_that_traefik_refuses(
    front: ReverseProxy, program: int, tmp_path: Path
) -> None:
    mistakes = (
        ("routers.{name}.middlewares", "{name}"),
        ("routers.{NAME}.middlewares", "{name}"),
        ("router.{name}.middlewares", "{name}"),
        ("routers.{name}.tls", ""),
        ("services.{name}.loadbalancer.port", "80"),
    )
    labels = {}
    for number, (key, value) in enumerate(mistakes):
        said = {
            "routers.{name}.rule": "Host(`{name}.test`)",
            "services.{name}.loadbalancer.server.port": str(program),
            "middlewares.{name}.ipallowlist.sourcerange": "10.0.0.0/8",
            key: value,
        }
        names = {"name": f"s{number}", "NAME": f"S{number}"}
        labels[f"s{number}"] = {f"traefik.http.{k.format(**names)}": v.format(**names) for k, v in said.items()}
    front.serve(state_of(service(name, labels=said) for name, said in labels.items()))
    with traefik(tmp_path, labels, file_of([])) as real:
        statuses = [(front.ask(f"{name}.test").status, real.ask(f"{name}.test").status) for name in labels]
    assert statuses == [(403, 403), (403, 403), (403, 404), (308, 404), (403, 404)]


def one_router_each(middlewares: list[dict[str, str]], port: int) -> dict[str, dict[str, str]]:
    """Service → labels; the host sN.test has the Nth middleware."""
    return {
        f"s{n}": {
            f"traefik.http.routers.s{n}.rule": f"Host(`s{n}.test`)",
            f"traefik.http.routers.s{n}.middlewares": f"s{n}",
            f"traefik.http.services.s{n}.loadbalancer.server.port": str(port),
            **{f"traefik.http.middlewares.s{n}.{key}": value for key, value in options.items()},
        }
        for n, options in enumerate(middlewares)
    }


def test_allow_lists_with_a_strategy(front: ReverseProxy, program: int, tmp_path: Path) -> None:
    strategies = (("depth", "1"), ("depth", "2"), ("excludedips", "10.0.0.1"), ("excludedips", "10.0.0.0/8,6.6.6.6"))
    allowed = {"ipallowlist.sourcerange": "127.0.0.0/8,10.0.0.0/8,2001:db8::/32"}
    labels = one_router_each([allowed | {f"ipallowlist.ipstrategy.{k}": v} for k, v in strategies], program)
    front.serve(state_of((service(name, labels=said) for name, said in labels.items()), trusted=["127.0.0.2"]))
    chains = (
        "", "10.0.0.1", "10.0.0.2", "6.6.6.6", "10.0.0.2, 6.6.6.6", "6.6.6.6, 10.0.0.1", "10.0.0.2, unknown, 10.0.0.1",
        "2001:db8::1,10.0.0.1", "127.0.0.9, 6.6.6.6, 10.0.0.1, 10.0.0.1", "10.0.0.2, 127.0.0.2",
    )  # fmt: skip
    requests = [
        {"url": f"{name}.test", "source": source} | ({"x_forwarded_for": said} if said else {})
        for name, source, said in product(labels, ("127.0.0.1", "127.0.0.2"), chains)
    ]
    with traefik(tmp_path, labels, file_of([]), "--entrypoints.web.forwardedheaders.trustedips=127.0.0.2") as real:
        theirs = [(one, real.ask(**one).status) for one in requests]
    assert [(one, front.ask(**one).status) for one in requests] == theirs
    assert {status for _, status in theirs} == {200, 403}


def test_tls_options_apply_to_their_whole_host(front: ReverseProxy, program: int, tmp_path: Path) -> None:
    labels = {
        "traefik.http.services.app.loadbalancer.server.port": str(program),
        "traefik.http.routers.any.rule": "HostRegexp(`.+[.]s[.]test`)",
        "traefik.http.routers.any.priority": "1",
    }
    for name, options in (("a", "devices@file"), ("b", "modern@file")):
        labels[f"traefik.http.routers.{name}.rule"] = f"Host(`{name}.s.test`) && Path(`/admin`)"
        labels[f"traefik.http.routers.{name}.tls.options"] = options
    front.serve(state_of([service("app", labels=labels)], file_of([])))
    requests = [
        {"url": f"https://{name}.s.test/", "source": "127.0.0.1", "tls": tls}
        for name in "abc"
        for tls in ("1.2", "1.3")
    ]
    with traefik(tmp_path, {"app": labels}, file_of([])) as real:
        theirs = [best_answer(real, one).status for one in requests]
    assert [front.ask(**one).status for one in requests] == theirs == [403, 403, 403, 200, 200, 200]


def test_all_matches_of_an_expression_are_replaced(front: ReverseProxy, program: int, tmp_path: Path) -> None:
    changes = (
        ("a", ""),
        ("(a)|(b)", "$2$1$1"),
        ("a*", "-"),
        (r"\b", "_"),
        ("^/a|a$", "/x"),
        ("(.*)", "/x$1"),
        ("$", "z"),
    )
    options = [{"replacepathregex.regex": regex, "replacepathregex.replacement": new} for regex, new in changes]
    labels = one_router_each(options, program)
    front.serve(state_of(service(name, labels=said) for name, said in labels.items()))
    with traefik(tmp_path, labels, file_of([])) as real:
        for (name, change), path in product(zip(labels, changes, strict=True), ("/", "/a", "/aab/a", "/c", "/b/ca-a")):
            theirs = real.ask(f"{name}.test{path}").seen["target"]
            ours = front.ask(f"{name}.test{path}").seen["target"], "/" + replace_all(*change, path).removeprefix("/")
            assert ours == ("/" + theirs.removeprefix("/"),) * 2, (change, path)
    assert [front.ask(f"s0.test/{'a' * count}").status for count in (MAX_MATCHES, MAX_MATCHES + 1)] == [200, 400]
