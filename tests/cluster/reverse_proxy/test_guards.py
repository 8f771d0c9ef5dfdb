"""Guards, single sign-on, trusted proxies and other route options, with the real HAProxy of Debian 12 and 13."""

import base64
import gzip
import json
import socketserver
import subprocess
from contextlib import closing, suppress
from http.client import HTTPConnection
from pathlib import Path

import pytest

from flota.reverse_proxy import admin
from flota.reverse_proxy.sleeping import samples
from tests.certificates import certificate_for
from tests.cluster.reverse_proxy.loopback import (
    APR1,
    NEWEST_IN_SOAK,
    SHA1,
    SHA256,
    ReverseProxy,
    service,
    serving,
    state_of,
)

R, M = "traefik.http.routers.", "traefik.http.middlewares."


def login(name: str) -> str:
    return f"Basic {base64.b64encode(f'{name}:secret'.encode()).decode()}"


def test_a_guard_applies_to_every_spelling_of_its_host_and_path(front: ReverseProxy, program: int) -> None:
    labels = {
        f"{R}site.rule": "Host(`b.test`)",
        f"{R}admin.rule": "Host(`b.test`) && PathPrefix(`/admin`)",
        f"{R}admin.middlewares": "staff",
        f"{M}staff.basicauth.users": f"ann:{APR1}",
    }
    own = service("own", "a.test", f"a.test/admin,user=ann:{APR1}", "a.test/admin/open", "*", port=program)
    front.serve(state_of([own, service("labelled", labels=labels, port=program), service("c", "c.test", port=program)]))
    for host in ("a.test", "b.test"):
        for path in ("/admin", "//admin/", "/%61dmin/", "/x/../admin/", "/x/%2E%2e/admin", "/./admin", "/../admin"):
            assert front.ask(f"{host}{path}").status == 401, (host, path)
        for path in (
            "/ADMIN", "/%2fadmin", "/x/..%2Fadmin", "/x/..;/admin", "/;a/admin", "/admin%2Fx", "/admin;a", "/\\admin",
            "/%%361dmin", "/admin%00", "/admin/open/..%5Cx",
        ):  # fmt: skip
            assert front.ask(f"{host}{path}").status in (400, 401, 403), (host, path)
        for spelled in (f"{host}.", f"{host.upper()}.:80", f"{host}:"):
            assert front.ask(f"{spelled}/admin").status == 401, spelled
        for spelled in (f"{host}/x", f"{host}:80:80", f"x@{host}", f"{host},x"):
            assert front.ask("x/admin", host=spelled).status == 400, spelled
        assert front.ask(f"{host}/News/a%2Fb;c?x=%7e%").seen["target"] == "/News/a%2Fb;c?x=%7e%"
        assert front.ask(f"{host}/admin/Users", authorization=login("ann")).status == 200
    assert front.ask("a.test/admin/open/File").status == 200
    assert front.ask("c.test//a/../%62").seen["target"] == "//a/../%62", "where no path decides, it stays as it is"


def test_all_chained_guards_apply(front: ReverseProxy, program: int) -> None:
    labels = {
        f"{R}r.rule": "Host(`a.test`)",
        f"{R}r.middlewares": "one,two",
        f"{M}one.basicauth.users": f"ann:{SHA256},bob:{APR1}",
        f"{M}two.basicauth.users": f"ann:{APR1},eve:{SHA256}",
        f"{R}slow.rule": "Host(`slow.test`) && !PathRegexp(`^/(a+)+b`)",
    }
    front.serve(state_of([service("app", labels=labels, port=program)]))
    for _ in range(2):
        assert [front.ask("a.test", authorization=login(name)).status for name in ("ann", "bob", "eve")] == [
            200,
            401,
            401,
        ]
    assert front.ask("slow.test/aa").status == 200
    assert front.ask(f"slow.test/{'a' * 60}cb").status == 400, "an expression that takes too long decides nothing"


def test_without_the_password_checker_only_cached_logins_pass(front: ReverseProxy, program: int) -> None:
    state = state_of(
        [service("app", f"a.test,user=ann:{SHA256},user=bob:{APR1},user=eve:{SHA1}", "b.test", port=program)]
    )
    front.serve(state)
    wrong, empty = (f"Basic {base64.b64encode(text).decode()}" for text in (b"ann:old", b"ann:"))

    def statuses(*logins: str) -> list[int]:
        return [front.ask("a.test", authorization=one).status for one in logins]

    assert statuses(login("ann"), wrong, empty) == [200, 401, 401]
    front.proxy._checker.kill()
    front.proxy._checker.wait()
    assert statuses(login("ann"), wrong, login("bob")) == [200, 401, 503]
    assert front.ask("b.test").status == 200
    front.serve(state)
    assert statuses(login("bob"), login("eve")) == [200, 200]


def test_limits_apply_to_http_2(front: ReverseProxy, program: int) -> None:
    front.serve(state_of([service("app", "a.test,max-body=10", "b.test,max-requests=1,burst=5", port=program)]))

    def curl(*words: str) -> str:
        command = ["curl", "-sk", "--noproxy", "*", "--http2", "-H", "Host: a.test", "-o", "/dev/null"]
        command += ["-w", "%{http_version} %{http_code}", "--connect-to", f"::127.0.0.1:{front.ports[True]}"]
        return subprocess.run(
            [*command, *words, "https://door.test/"], input="x" * 99, capture_output=True, text=True
        ).stdout

    assert [curl(), curl("-d", "short"), curl("-d", "@-"), curl("-T", "-")] == ["2 200", "2 200", "2 413", "2 413"]
    statuses = [front.ask("b.test").status for _ in range(30)]
    assert statuses[:5] == [200] * 5
    assert 429 in statuses
    assert front.ask("b.test", source="127.0.0.2").status == 200


def test_single_sign_on(front: ReverseProxy, program: int) -> None:
    url = f"http://login:{program}/verify"
    routes = f"a.test,auth={url}", f"b.test,auth={url}?quiet,sign-in=https://login.test/start"
    app, asked = service("app", *routes, port=program), service("login", "@auth")
    state = state_of([app, asked])
    front.serve(state)
    refused = front.ask("a.test./x?y=1", "POST", x_forwarded_uri="/public", x_original_url="https://public/")
    assert (refused.status, refused.headers["set-cookie"]) == (302, "state=1")
    assert refused.headers["location"] == "https://login.test/?m=POST&rd=http://a.test/x?y=1"
    assert (refused.seen["x-original-url"], refused.seen["x-forwarded-for"]) == ("http://a.test/x?y=1", "127.0.0.1")
    assert front.ask("b.test").headers["location"] == "https://login.test/start"
    admitted = front.ask("a.test", cookie="session=good", remote_user="root", remote_groups="admins")
    assert (admitted.seen["remote-user"], admitted.seen["x-authentik-uid"]) == ("ann", "7")
    assert "remote-groups" not in admitted.seen
    assert admitted.headers["set-cookie"] == "session=renewed"
    front.serve(type(state)(state.targets))
    assert front.ask("a.test", cookie="session=good").status == 503, "the service has no task"
    front.serve(state_of([app]))
    assert front.ask("a.test", cookie="session=good").status == 403, "there is no such service"


def test_clients_cannot_forge_trusted_headers_in_any_spelling(front: ReverseProxy, program: int) -> None:
    labels = {
        f"{R}r.rule": "Host(`a.test`)",
        f"{R}r.middlewares": "strip,sso,staff,set",
        f"{M}strip.stripprefix.prefixes": "/app",
        f"{M}sso.forwardauth.address": f"http://login:{program}/verify",
        f"{M}sso.forwardauth.authresponseheaders": "Remote-User",
        f"{M}staff.basicauth.users": f"ann:{APR1}",
        f"{M}staff.basicauth.headerfield": "X-Web-User",
        f"{M}set.headers.customrequestheaders.X-Is-Admin": "",
        f"{M}set.headers.customrequestheaders.Host": "inner.test",
    }
    front.serve(state_of([service("app", labels=labels, port=program), service("login", "@auth")]))
    names = (
        "Remote.User", "Remote_User", "X-Web_User", "X.Web.User", "X_Is-Admin", "X_Forwarded_For", "X-Real.IP",
        "X-Scheme", "X-Forwarded-Prefix", "X-Forwarded-Tls-Client-Cert", "My_Own",
    )  # fmt: skip

    def seen(**more: str) -> dict:
        with closing(HTTPConnection("a.test")) as connection:
            connection.sock = front.connect(secure=False)
            connection.request("GET", "/app/x", headers=dict.fromkeys(names, "forged") | more)
            return json.loads(connection.getresponse().read())

    assert seen()["x-forwarded-prefix"] == "/app", "the login service learns the whole path"
    got = seen(cookie="session=good", authorization=login("ann"))
    assert [name for name, value in got.items() if value == "forged"] == ["my_own"]
    assert (got["remote-user"], got["x-web-user"], got["host"]) == ("ann", "ann", "inner.test")


def test_only_trusted_proxies_can_set_the_client_address(front: ReverseProxy, program: int) -> None:
    near = "near.test,allow=127.0.0.2,allow=10.0.0.0/8"
    app = service("app", "a.test,allow=203.0.113.0/24", near, "x.tls.test", port=program)
    front.serve(state_of([app]))
    front.serve(state_of([app], trusted=["127.0.0.2", "10.0.0.0/8"]))
    for said, source, status in (
        ("203.0.113.9", "127.0.0.2", 200),
        ("6.6.6.6, 203.0.113.9, 10.0.0.1", "127.0.0.2", 200),
        ("203.0.113.9, 6.6.6.6", "127.0.0.2", 403),
        ("203.0.113.9, 10.0.0.1, unknown", "127.0.0.2", 403),
        ("203.0.113.9", "127.0.0.1", 403),
    ):
        answer = front.ask("a.test", source=source, x_forwarded_for=said)
        assert answer.status == status, said
        assert status != 200 or answer.seen["x-real-ip"] == "203.0.113.9"
    for said, status in (("10.0.0.7", 200), ("unknown", 403), ("[2001:db8::1]:4000, 10.0.0.7", 403)):
        assert front.ask("near.test", source="127.0.0.2", x_forwarded_for=said).status == status, said
    assert front.ask("near.test", source="127.0.0.2").status == 200
    assert front.ask("x.tls.test", x_forwarded_proto="https").status == 308
    assert front.ask("x.tls.test", source="127.0.0.2", x_forwarded_proto="https").seen["x-forwarded-port"] == "443"
    first = b"PROXY TCP4 203.0.113.9 127.0.0.1 4000 443\r\n"
    second = b"\r\n\r\n\0\r\nQUIT\n\x21\x11\0\x0c" + bytes([203, 0, 113, 9, 127, 0, 0, 1, 15, 160, 0, 80])
    for secure, header in ((True, first), (False, second)):
        answer = front.ask("a.test", over=front.connect(secure, "127.0.0.2", first=header), x_forwarded_for="6.6.6.6")
        assert answer.seen["x-forwarded-for"] == "203.0.113.9"
    # From any other address, the header is a malformed request. HAProxy 3.4 may close the connection without an answer.
    with suppress(ConnectionError):
        assert front.ask("a.test", over=front.connect(False, first=first)).status == 400


def test_redirects_rewrites_compression_and_cross_origin_requests(front: ReverseProxy, program: int) -> None:
    routes = "www.a.test,redirect=a.test", "a.test/old,redirect=https://b.test/new", "a.test/v1,rewrite=/api/$1"
    labels = {
        f"{R}r.rule": "Host(`cors.test`)",
        f"{R}r.middlewares": "h",
        f"{M}h.headers.accesscontrolalloworiginlist": "https://x.test",
        f"{M}h.headers.accesscontrolallowmethods": "GET,PUT",
        f"{M}h.headers.stsseconds": "60",
        f"{R}moved.rule": "Host(`moved.test`)",
        f"{R}moved.middlewares": "strip,add",
        f"{M}strip.stripprefix.prefixes": "/old",
        f"{M}add.addprefix.prefix": "/new",
        f"{R}all.rule": "Host(`all.test`)",
        f"{R}all.middlewares": "all",
        f"{M}all.replacepathregex.regex": "/v(\\d)",
        f"{M}all.replacepathregex.replacement": "/$1",
    }
    front.serve(state_of([service("app", *routes, "a.test,compress", labels=labels, port=program)]))
    moved = front.ask("www.a.test/x?y=1")
    assert (moved.status, moved.headers["location"]) == (301, "http://a.test/x?y=1")
    moved = front.ask("a.test/old/x", "POST")
    assert (moved.status, moved.headers["location"]) == (308, "https://b.test/new/x")
    assert front.ask("a.test/v1/x?y").seen["target"] == "/api/$1/x?y"
    targets = [front.ask(f"moved.test{path}").seen["target"] for path in ("/old", "/old/", "/old/x", "/")]
    assert targets == ["/new", "/new/", "/new/x", "/new/"]
    assert front.ask("moved.test/old../x").status == 400
    assert front.ask("all.test/x/v1/y").seen["target"] == "/x/1/y"
    assert front.ask("all.test/v1/v2").seen["target"] == "/1/2"
    assert b'"target"' in gzip.decompress(front.ask("a.test", accept_encoding="gzip").body)
    for origin, allowed in (("https://x.test", "https://x.test"), ("https://y.test", None)):
        answer = front.ask("cors.test", "OPTIONS", origin=origin, access_control_request_method="PUT")
        assert (answer.headers["access-control-allow-origin"] or None, answer.body) == (allowed, b"")
        assert front.ask("cors.test", origin=origin).headers["access-control-allow-origin"] == allowed
    said = [front.ask(url).headers["strict-transport-security"] for url in ("cors.test", "https://cors.test")]
    assert said == [None, "max-age=60"]


class Echo(socketserver.StreamRequestHandler):
    def handle(self) -> None:
        self.wfile.write(self.rfile.readline().upper())


@pytest.mark.parametrize("trusted", [(), ("127.0.0.9",)])
def test_tls_backends_and_routes_by_sni(
    front: ReverseProxy, program: int, tmp_path: Path, trusted: tuple[str, ...]
) -> None:
    (own := tmp_path / "own.pem").write_bytes(certificate_for("own.test"))
    with serving(tls=own) as secure, serving(Echo) as plain:
        routes = (
            f"a.test,protocol=https,port={secure}", f"own.test,protocol=passthrough,port={secure}",
            f"db.tls.test,protocol=tcp,port={plain},allow=127.0.0.1",
        )  # fmt: skip
        # The second process takes over the sockets, and tasks are added at run time.
        front.serve(state_of([service("app", *routes, "old.test")]))
        for tasks in (0, 1):
            front.serve(state_of([service("app", *routes)], trusted=trusted, tasks=tasks))
        for _ in range(10):
            assert front.ask("https://old.test", over=front.connect(True)).status == 404
        assert front.ask("https://a.test").seen["x-forwarded-for"] == "127.0.0.1"
        direct = front.ask("own.test", over=front.connect(True, name="own.test"))
        assert "x-forwarded-for" not in direct.seen
        with front.connect(True, name="db.tls.test") as connection:
            connection.sendall(b"ping\n")
            assert connection.recv(10) == b"PING\n"
        with pytest.raises(OSError):  # noqa: PT011
            front.ask("x", over=front.connect(True, "127.0.0.2", name="db.tls.test"))


def test_a_router_for_port_80_leaves_tls_to_the_passthrough(front: ReverseProxy, program: int, tmp_path: Path) -> None:
    (own := tmp_path / "own.pem").write_bytes(certificate_for("own.test"))
    labels = {"traefik.http.routers.r.rule": "Host(`own.test`)", "traefik.http.routers.r.entrypoints": "web"}
    with serving(tls=own) as secure:
        front.serve(
            state_of([service("app", f"own.test,protocol=passthrough,port={secure}", labels=labels, port=program)])
        )
        assert front.ask("own.test").seen["port"] == program
        assert front.ask("own.test", over=front.connect(True, name="own.test")).seen["port"] == secure


def test_a_router_for_tcp_keeps_its_tls_options(front: ReverseProxy) -> None:
    labels = {"traefik.tcp.routers.db.rule": "HostSNI(`db.tls.test`)", "traefik.tcp.routers.db.tls": "true"}
    with serving(Echo) as port:
        file = b"tls: {options: {default: {minVersion: VersionTLS13}}}"
        front.serve(state_of([service("db", labels=labels, port=port)], file))
        for version, answer in (("1.3", b"PING\n"), ("1.2", b"")):
            got = b""
            with front.connect(True, name="db.tls.test", tls=version) as connection, suppress(OSError):
                connection.sendall(b"ping\n")
                got = connection.recv(10)
            assert got == answer


@NEWEST_IN_SOAK
def test_five_hundred_routes_with_every_feature(front: ReverseProxy, program: int) -> None:
    options = (
        f"cookie=seat,user=ann:{APR1},allow=127.0.0.0/8,max-requests=1000,burst=1000,max-body=1m,compress,access-log,"
        f"strip-path,auth=http://login:{program}/verify,response-header=X-A:{'a' * 3000}"
    )
    services = [service(f"s{n}", f"h{n}.test/x,{options}", port=program) for n in range(500)]
    services.append(service("login", "@auth"))
    front.serve(state_of(services, tasks=0))
    pid = front.proxy.pid
    state = state_of(services)
    front.serve(state)
    assert front.proxy.pid == pid
    for n in (0, 250, 499):
        answer = front.ask(f"h{n}.test/x/y", authorization=login("ann"), cookie="session=good")
        assert (answer.seen["target"], len(answer.headers["x-a"])) == ("/y", 3000)
        cookies = dict(one.partition(";")[0].split("=") for one in answer.headers.get_all("set-cookie"))
        assert cookies["seat"], "a task that came at run time has a cookie"
    statistics = front.run(admin.ask(front.proxy.directory / "admin", "show stat -1 2 -1"))
    backends = {name: name for name in front.configuration(state).backends}
    assert samples(statistics, backends).keys() == backends.keys()
