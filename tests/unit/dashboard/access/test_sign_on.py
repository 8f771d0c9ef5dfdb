"""Single sign-on against fake providers with quirks. tests/cluster/dashboard uses a real provider."""

import re
import ssl
import time
from collections.abc import AsyncIterator
from pathlib import Path

import pytest
from aiohttp import web
from aiohttp.test_utils import TestServer
from joserfc import jwt
from joserfc.jwk import ECKey
from joserfc.jws import JWSRegistry
from yarl import URL

from flota.dashboard.access.authentication import SESSION_COOKIE
from flota.dashboard.access.sign_on import user_name
from flota.node.dashboard import server_certificate
from flota.v1.control_pb2 import GetClusterRequest, UpdateClusterRequest
from tests.unit.dashboard.conftest import Site
from tests.unit.dashboard.routed import routed  # noqa: F401 - a fixture

pytestmark = pytest.mark.slow


class Provider:
    """A fake OIDC provider. It uses the nonce as the authorization code, and its userinfo endpoint returns 401."""

    def __init__(self, site: Site) -> None:
        self.site, self.issuer, self.keys_moved_to = site, "", ""
        self.key = ECKey.generate_key("P-256", {"kid": "1"})
        self.header = {"alg": "ES256", "kid": "1"}
        self.claims = {"sub": "1", "email": "sue@example.com", "groups": ["ops"]}
        self.other_keys: list[dict] = []
        self.cookies: dict[str, str] = {}

    async def answer(self, request: web.Request) -> web.Response:
        if request.path == "/token_endpoint":
            own = {"iss": self.issuer, "aud": "flota", "iat": int(time.time()), "exp": int(time.time()) + 60}
            claims = own | {"nonce": (await request.post())["code"]} | self.claims
            token = jwt.encode(self.header, claims, self.key, registry=JWSRegistry(strict_check_header=False))
            return web.json_response({"access_token": "a", "token_type": "Bearer", "id_token": token})
        if request.path == "/jwks_uri":
            if self.keys_moved_to and request.secure:
                raise web.HTTPFound(self.keys_moved_to)
            return web.json_response({"keys": [*self.other_keys, self.key.as_dict(private=False)]})
        if request.path == "/userinfo_endpoint":
            raise web.HTTPUnauthorized
        names = ("authorization_endpoint", "token_endpoint", "jwks_uri", "userinfo_endpoint")
        return web.json_response({"issuer": self.issuer} | {name: f"{self.issuer}/{name}" for name in names})

    def server(self) -> TestServer:
        app = web.Application()
        app.router.add_route("*", "/{path:.*}", self.answer)
        return TestServer(app, host="127.0.0.1")

    async def visit(self, path: str) -> str:
        """Request `path` with the stored cookies. Return the redirect target or the page's error message."""
        cookies = {"Cookie": "; ".join(f"{name}={value}" for name, value in self.cookies.items() if value)}
        async with self.site.client.get(self.site.url(path), headers=cookies, allow_redirects=False) as answer:
            self.cookies |= {name: one.value for name, one in answer.cookies.items()}
            return answer.headers.get("Location") or re.findall(r'role="alert">(.*?)<', await answer.text())[0]

    async def begin(self, then: str = "/") -> str:
        """Start a sign-on and return the callback path that the provider would redirect to."""
        asked = URL(await self.visit(f"/sign-on?next={then}")).query
        return f"/sign-on/callback?code={asked['nonce']}&state={asked['state']}"


@pytest.fixture
async def provider(routed: Site, tmp_path: Path) -> AsyncIterator[Provider]:  # noqa: F811
    certificate, key = server_certificate(["127.0.0.1"])
    (tmp_path / "provider.pem").write_bytes(certificate + key)
    tls = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
    tls.load_cert_chain(tmp_path / "provider.pem")
    made, control = Provider(routed), routed.cluster.session.control
    server = made.server()
    await server.start_server(ssl=tls)
    made.issuer = f"https://127.0.0.1:{server.port}"
    cluster = (await control.GetCluster(GetClusterRequest())).cluster
    cluster.spec.dashboard.sign_on.issuer, cluster.spec.dashboard.sign_on.root = made.issuer, certificate.decode()
    await control.UpdateCluster(UpdateClusterRequest(version=cluster.meta.version, spec=cluster.spec))
    yield made
    await server.close()


async def test_sign_on_works_with_two_tabs_unknown_jwt_headers_and_a_failing_userinfo(provider: Provider) -> None:
    provider.header |= {"ver": "1.0", "x5c": ["A" * 2000]}
    first, second = await provider.begin("/nodes"), await provider.begin("/stacks")
    assert [await provider.visit(path) for path in (first, second, first)] == ["/nodes", "/stacks", "/"]
    assert [name for name, value in provider.cookies.items() if value] == [SESSION_COOKIE]


async def test_sign_on_works_with_unknown_key_types_several_audiences_and_many_groups(provider: Provider) -> None:
    provider.other_keys = [{"kty": "AKP", "kid": "2", "pub": "AA"}, {"kty": "EC", "crv": "BP-256", "x": "A", "y": "A"}]
    groups = [*(f"/company/departments/group-{number}" for number in range(2000)), "ops"]
    provider.claims |= {"aud": ["project", "flota"], "azp": "flota", "groups": groups}
    assert await provider.visit(await provider.begin("/nodes")) == "/nodes"


async def test_a_token_without_a_key_id_is_accepted(provider: Provider) -> None:
    del provider.header["kid"]
    assert await provider.visit(await provider.begin("/nodes")) == "/nodes"


@pytest.mark.parametrize(
    "claims",
    [{"aud": "other"}, {"aud": ["other", "flota"], "azp": "other"}, {"iss": "https://other.test"}, {"exp": 1000},
     {"nonce": "other"}, {"nonce": None}, {"at_hash": "other"}, {"sub": ""}, {"sub": None}, {"exp": None}],
    ids=str,
)  # fmt: skip
async def test_a_token_for_another_sign_in_is_refused(provider: Provider, claims: dict) -> None:
    """OpenID Connect Core, 3.1.3.7."""
    provider.claims |= claims
    assert not (await provider.visit(await provider.begin())).startswith("/")
    assert SESSION_COOKIE not in provider.cookies


async def test_a_wrong_issuer_keys_over_http_or_unknown_groups_open_no_session(provider: Provider) -> None:
    assert "not from this swarm" in await provider.visit(f"{await provider.begin()}&iss=https://other.example.com")
    async with provider.server() as plain:
        provider.keys_moved_to = str(plain.make_url("/jwks_uri"))
        assert provider.keys_moved_to in await provider.visit(await provider.begin())
    provider.keys_moved_to = ""
    del provider.claims["groups"]
    assert "401" in await provider.visit(await provider.begin())
    assert SESSION_COOKIE not in provider.cookies


@pytest.mark.parametrize(
    ("claims", "name"),
    [({"preferred_username": "sue", "email": "s@x.test"}, "sue"), ({"preferred_username": "Sue Lee"}, "Sue_Lee"),
     ({"preferred_username": "Иван1", "email": "ivan@x.test"}, "ivan@x.test"), ({"preferred_username": "张三"}, "a_7"),
     ({"preferred_username": "root", "email": "root@x.test"}, "root@x.test")],
)  # fmt: skip
def test_every_user_gets_a_name(claims: dict, name: str) -> None:
    assert user_name(claims | {"sub": "a|7"}) == name
