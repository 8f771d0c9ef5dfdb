"""Registry authorization: a token is fetched once, shared by all requests, and renewed before it expires."""

import asyncio
import json
from collections.abc import Mapping

import pytest

from flota.worker.images.distribution.credentials import Credentials
from flota.worker.images.errors import PullRefused
from flota.worker.images.registry.authorization import Authorization
from flota.worker.images.registry.challenges import Challenge
from flota.worker.images.registry.failures import Failures
from flota.worker.images.registry.refused_logins import Login, RefusedLogins

BEARER = Challenge("bearer", {"realm": "https://auth/token", "service": "s"})
BASIC = Challenge("basic", {"realm": "r"})


class Server:
    """A token server that issues the tokens 1, 2, …, each valid for `seconds`."""

    def __init__(self, seconds: float = 300) -> None:
        self.asked: list[tuple[str, dict[str, str], dict[str, str], bool]] = []
        self.seconds = seconds
        self.status = 200

    async def __call__(
        self, realm: str, parameters: Mapping[str, str], headers: Mapping[str, str], posted: bool
    ) -> tuple[int, bytes, float]:
        self.asked.append((realm, dict(parameters), dict(headers), posted))
        await asyncio.sleep(0)
        return self.status, json.dumps({"token": str(len(self.asked)), "expires_in": self.seconds}).encode(), 0


def authorization(server: Server, credentials: Credentials | None = None) -> Authorization:
    login = Login(credentials, RefusedLogins()) if credentials else None
    return Authorization("shop/web", login, Failures("r.io/shop/web:1", "r.io", 1), server)


async def test_a_token_is_fetched_with_username_and_password() -> None:
    server = Server()
    shown = authorization(server, Credentials("me", "secret"))
    assert await shown.value() == ""
    assert await shown.answer([BEARER], "")
    assert await shown.value() == "Bearer 1"
    expected = {"scope": "repository:shop/web:pull", "service": "s", "account": "me"}
    assert server.asked == [("https://auth/token", expected, {"Authorization": "Basic bWU6c2VjcmV0"}, False)]


async def test_a_refresh_token_is_exchanged_by_post() -> None:
    server = Server()
    shown = authorization(server, Credentials("me", "", "long"))
    assert await shown.answer([BASIC, BEARER], "")
    (_, parameters, headers, posted) = server.asked[0]
    assert (parameters["grant_type"], parameters["refresh_token"], headers, posted) == (
        "refresh_token",
        "long",
        {},
        True,
    )


async def test_the_first_token_request_has_all_scopes() -> None:
    server = Server()
    scopes = ["repository:shop/web:pull,push", "repository:shop/base:pull"]
    failures = Failures("r.io/shop/web:1", "r.io", 1)
    shown = Authorization("shop/web", None, failures, server, scopes)
    asked = Challenge("bearer", {**BEARER.parameters, "scope": "repository:shop/web:pull"})
    assert await shown.answer([asked], "")
    assert server.asked[0][1]["scope"] == " ".join(scopes)


async def test_a_login_check_requests_no_scope() -> None:
    server = Server()
    shown = Authorization("", Login(Credentials("me", "secret"), RefusedLogins()), Failures("", "r.io", 1), server)
    assert await shown.answer([BEARER], "")
    assert "scope" not in server.asked[0][1]


async def test_concurrent_requests_share_one_token_renewal() -> None:
    server = Server()
    shown = authorization(server)
    await shown.answer([BEARER], "")
    shown.accepted = "Bearer 1"
    renewed = await asyncio.gather(*(shown.answer([BEARER], "Bearer 1") for _ in range(5)))
    assert renewed == [True] * 5
    assert await shown.value() == "Bearer 2"
    assert len(server.asked) == 2


async def test_a_new_token_that_is_refused_is_replaced_only_for_another_scope() -> None:
    shown = authorization(Server())
    await shown.answer([BEARER], "")
    assert not await shown.answer([BEARER], "Bearer 1")
    assert await shown.answer([Challenge("bearer", {**BEARER.parameters, "scope": "other"})], "Bearer 1")


async def test_a_token_is_renewed_before_it_expires() -> None:
    server = Server(0.001)
    shown = authorization(server)
    await shown.answer([BEARER], "")
    for number in (2, 3):
        await asyncio.sleep(0.002)
        assert await shown.value() == f"Bearer {number}"


async def test_refused_credentials_are_not_sent_again() -> None:
    shown = authorization(Server(), Credentials("me", "wrong"))
    assert await shown.answer([BASIC], "")
    assert not await shown.answer([BASIC], await shown.value())
    assert not await authorization(Server()).answer([BASIC], "")


async def test_a_refusal_by_the_token_server_is_reported() -> None:
    server = Server()
    server.status = 401
    with pytest.raises(PullRefused, match=r"registry r.io refuses r.io/shop/web:1: status 401 \(unauthorized\)"):
        await authorization(server).answer([BEARER], "")
