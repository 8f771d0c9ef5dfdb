"""`flota context add --sso`: the real client and the real dashboard. TLS and the browser are in tests/cluster."""

import asyncio
import re
from collections.abc import AsyncIterator

import aiohttp
import pytest
from cryptography import x509
from cryptography.hazmat.primitives.serialization import load_pem_private_key
from yarl import URL

from flota.client.errors import Forbidden, InvalidInput
from flota.client.users.sign_on import SignedOn, origin_of, sign_on
from flota.dashboard.access.authentication import SESSION_COOKIE
from flota.v1.sessions_pb2 import OpenSessionRequest
from tests.unit.dashboard.conftest import Site
from tests.unit.dashboard.logins import log_in
from tests.unit.dashboard.routed import ISSUER, routed

__all__ = ["routed"]

type Asking = tuple[asyncio.Task[SignedOn], URL, str]


@pytest.fixture
async def asking(routed: Site, monkeypatch: pytest.MonkeyPatch) -> AsyncIterator[Asking]:
    """Start the client and yield its task, login link and check code while it waits for sue's consent."""
    host = f"127.0.0.1:{routed.server.port}"
    monkeypatch.setattr("flota.dashboard.serving.host_of", lambda _: host)
    claims = {"issuer": ISSUER, "subject": "1", "name": "sue", "groups": ["shop"]}
    opened = await routed.cluster.session.sessions.OpenSession(OpenSessionRequest(claims=claims))
    routed.client.headers.update({"Host": host, "Cookie": f"{SESSION_COOKIE}={opened.token}"})
    routed.csrf = re.findall(r'name="csrf" value="([^"]+)"', await routed.get("/"))[0]
    shown = asyncio.get_running_loop().create_future()
    task = asyncio.create_task(sign_on(f"http://{host}", lambda *both: shown.set_result(both)))
    await asyncio.wait([shown, task], return_when=asyncio.FIRST_COMPLETED)
    link, check_code = shown.result() if shown.done() else task.result()
    yield task, URL(link), check_code
    task.cancel()
    await asyncio.gather(task, return_exceptions=True)


async def post(site: Site, link: URL, **form: str) -> tuple[int, str]:
    async with site.client.post(link, data={"csrf": site.csrf, **form}, allow_redirects=False) as answer:
        return answer.status, answer.headers.get("Location", "")


async def visit(url: URL | str) -> int:
    async with aiohttp.request("GET", url) as answer:
        return answer.status


async def test_a_certificate_needs_consent_and_the_right_state(routed: Site, asking: Asking) -> None:
    task, link, check_code = asking
    page = await routed.get(link.path_qs)
    assert (check_code in page, "operator of shop" in page) == (True, True)
    assert await post(routed, link, allow="1", csrf="another page's") == (403, "")
    back = URL((await post(routed, link, allow="1"))[1])
    assert (back.host, str(back.port)) == ("127.0.0.1", link.query["port"])
    assert (await visit(back.update_query(state="other")), task.done()) == (400, False)
    assert await visit(back) == 200
    user, credentials, _ = await task
    certified = x509.load_pem_x509_certificate(credentials.certificate).public_key()
    assert (user.name, certified) == ("sue", load_pem_private_key(credentials.key, None).public_key())
    with pytest.raises(aiohttp.ClientConnectorError):
        await visit(back)


async def test_a_denial_fails_the_command(routed: Site, asking: Asking) -> None:
    task, link, _ = asking
    await visit((await post(routed, link))[1])
    with pytest.raises(Forbidden, match="denied in the browser"):
        await task


async def test_bad_links_and_other_users_get_no_code(routed: Site, asking: Asking) -> None:
    _, link, _ = asking
    for wrong in ({"port": "80"}, {"port": "2000@example.com"}, {"state": ""}, {"code_challenge": "plain"}):
        assert await post(routed, link.update_query(wrong), allow="1") == (400, "")
    await log_in(routed, "ann", "admin")
    await routed.until(lambda: "ann" in routed.cluster.cluster.users)
    assert await post(routed, link, allow="1") == (403, "")


@pytest.mark.parametrize("url", ["http://admin.example.com", "admin.example.com", "https://a@example.com", ""])
def test_only_an_https_url_is_accepted(url: str) -> None:
    assert origin_of("https://Admin.example.com/") == "https://admin.example.com"
    with pytest.raises(InvalidInput):
        origin_of(url)
