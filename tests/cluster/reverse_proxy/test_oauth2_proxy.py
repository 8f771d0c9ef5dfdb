"""A whole login with the real oauth2-proxy, set up as docs/reference/single-sign-on.md says."""

import json
import socket
import subprocess
from contextlib import closing
from http.client import HTTPConnection
from pathlib import Path
from urllib.parse import parse_qs, urlencode, urlsplit

import pytest

from tests.cluster.reverse_proxy.loopback import SHA1, ReverseProxy, free_ports, service, state_of
from tests.cluster.waiting import wait_until
from tests.needs import TOOLS


def listens(port: int) -> bool:
    with socket.socket() as probe:
        return probe.connect_ex(("127.0.0.1", port)) == 0


@pytest.mark.needs("oauth2-proxy")
def test_a_user_signs_in_and_is_redirected_back(front: ReverseProxy, program: int, tmp_path: Path) -> None:
    [port] = free_ports(1)
    (users := tmp_path / "users").write_text(f"ann:{SHA1}\n")
    # htpasswd users sign in without the provider, but oauth2-proxy still requires the provider's settings.
    command = [
        TOOLS["oauth2-proxy"], f"--http-address=127.0.0.1:{port}", f"--htpasswd-file={users}", "--client-id=a",
        "--client-secret=b", f"--cookie-secret={'c' * 32}", "--email-domain=*", "--reverse-proxy", "--set-xauthrequest",
        "--cookie-domain=.tls.test", "--whitelist-domain=.tls.test", "--upstream=static://202",
    ]  # fmt: skip
    sign_in = "sign-in=https://login.tls.test/oauth2/sign_in?rd={url}"
    routes = (
        f"wiki.tls.test,auth=https://login.tls.test/oauth2/auth,{sign_in}",
        f"page.tls.test,auth=http://login:{port}/",
    )
    login = service("login", "login.tls.test/oauth2", port=port)
    labels = {
        "traefik.http.routers.r.rule": "Host(`labels.tls.test`)",
        "traefik.http.routers.r.middlewares": "errors@file,auth@file",
    }
    errors = {"status": ["401-403"], "service": "oauth", "query": "/oauth2/sign_in?rd={url}"}
    http = {
        "middlewares": {
            "errors": {"errors": errors | {"statusRewrites": {"401": 418}}},
            "auth": {"forwardAuth": {"address": "https://login.tls.test/oauth2/auth"}},
        },
        "services": {"oauth": {"loadBalancer": {"servers": [{"url": f"http://login:{port}"}]}}},
    }
    file = json.dumps({"http": http}, indent=0).encode()
    front.serve(state_of([service("wiki", *routes, labels=labels, port=program), login], file))
    wanted = "https://wiki.tls.test/a%20b?x=1&y=2"
    with subprocess.Popen(command, env={}) as process:
        try:
            wait_until(lambda: listens(port), "oauth2-proxy listens")
            page = front.ask("https://page.tls.test/x")
            assert (page.status, b"</html>" in page.body) == (403, True), "its own page reaches the visitor whole"
            page = front.ask("https://labels.tls.test/x?y")
            assert (page.status, b'value="https://labels.tls.test/x?y"' in page.body) == (418, True)
            [back] = parse_qs(urlsplit(front.ask(wanted).headers["location"]).query)["rd"]
            with closing(HTTPConnection("login.tls.test")) as connection:
                connection.sock = front.connect(secure=True)
                form = urlencode({"username": "ann", "password": "secret", "rd": back})
                connection.request(
                    "POST", "/oauth2/sign_in", form, {"Content-Type": "application/x-www-form-urlencoded"}
                )
                signed_in = connection.getresponse().headers
            assert signed_in["location"] == wanted
            cookie = signed_in["set-cookie"].partition(";")[0]
            seen = front.ask(wanted, cookie=cookie, x_auth_request_user="root").seen
            assert (seen["x-auth-request-user"], seen["target"]) == ("ann", "/a%20b?x=1&y=2")
            assert front.ask("https://page.tls.test/x", cookie=cookie).status == 200
            assert front.ask("https://labels.tls.test/x", cookie=cookie).status == 200
        finally:
            process.kill()
    assert front.ask(wanted, cookie=cookie).status == 503
