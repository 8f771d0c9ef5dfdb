"""Dashboard authentication, CSRF protection and security headers."""

import aiohttp
import pytest

from flota.dashboard.access.access import IDLE_SECONDS, LINK_SECONDS, Visitors
from flota.dashboard.serving import VISITORS
from tests.unit.dashboard.conftest import Site


def test_a_login_link_is_single_use_and_expires() -> None:
    now = [0.0]
    visitors = Visitors(lambda: now[0])
    link, late = visitors.new_link(), visitors.new_link()
    cookie = visitors.enter(link)
    assert cookie is not None
    assert visitors.enter(link) is None
    assert visitors.of(cookie) is not None
    now[0] = LINK_SECONDS + 1
    assert visitors.enter(late) is None
    now[0] += IDLE_SECONDS
    assert visitors.of(cookie) is None


async def test_requests_without_a_session_are_refused(site: Site) -> None:
    async with aiohttp.ClientSession() as stranger:
        for path in ("/", "/search?q=", "/lines?service=x", "/services/web"):
            async with stranger.get(site.url(path)) as answer:
                assert answer.status == 401
        async with stranger.get(site.url("/enter/guess")) as answer:
            assert answer.status == 401
            assert "Set-Cookie" not in answer.headers


async def test_a_link_shows_the_overview_and_redirects_there_when_reopened(site: Site) -> None:
    async with aiohttp.ClientSession(cookie_jar=aiohttp.CookieJar(unsafe=True)) as browser:
        link = site.url(f"/enter/{site.server.app[VISITORS].new_link()}")
        async with browser.get(link, allow_redirects=False) as answer:
            assert answer.status == 200
            assert '<a href="/" aria-current="page">Overview</a>' in await answer.text()
        async with browser.get(link, allow_redirects=False) as answer:
            assert (answer.status, answer.headers["Location"]) == (303, "/")
        async with browser.get(site.url("/services")) as answer:
            assert answer.status == 200


async def test_an_unknown_host_header_is_refused(site: Site) -> None:
    async with site.client.get(site.url("/"), headers={"Host": "rebound.example"}) as answer:
        assert answer.status == 421


@pytest.mark.parametrize("fields", [{}, {"csrf": "guess"}])
async def test_changes_need_the_csrf_token(site: Site, fields: dict[str, str]) -> None:
    async with site.client.post(site.url("/nodes"), data=fields) as answer:
        assert answer.status == 403


async def test_an_oversized_form_is_refused_with_the_limit(site: Site) -> None:
    async with site.client.post(site.url("/nodes"), data={"csrf": site.csrf, "text": "x" * (4 << 20)}) as answer:
        assert answer.status == 413
        assert "4MiB at most" in await answer.text()


async def test_changes_from_other_sites_are_refused(site: Site) -> None:
    headers = {"Origin": "http://other.example"}
    async with site.client.post(site.url("/nodes"), data={"csrf": site.csrf}, headers=headers) as answer:
        assert answer.status == 403
    headers |= {"Upgrade": "websocket", "Connection": "Upgrade"}
    async with site.client.get(site.url("/tasks/x/terminal"), headers=headers) as answer:
        assert answer.status == 403


async def test_every_response_has_strict_security_headers(site: Site) -> None:
    for path in ("/", "/nope", "/enter/guess"):
        async with site.client.get(site.url(path)) as answer:
            policy = answer.headers["Content-Security-Policy"]
            assert "default-src 'none'" in policy
            assert "unsafe" not in policy
            assert answer.headers["Cache-Control"] == "no-store"
            # With a stricter policy, browsers send `Origin: null` with forms.
            assert answer.headers["Referrer-Policy"] == "same-origin"


async def test_logging_out_deletes_the_session(site: Site) -> None:
    async with site.client.post(site.url("/leave"), data={"csrf": site.csrf}) as answer:
        assert answer.status == 200
    await site.get("/", 401)
    assert site.server.app[VISITORS]._sessions == {}
