"""A sign-on that the provider accepts and the managers refuse."""

from flota.dashboard.access import sign_on
from flota.dashboard.access.authentication import SESSION_COOKIE
from flota.dashboard.users import login
from flota.v1.sessions_pb2 import OpenSessionRequest
from tests.unit.dashboard.conftest import Site
from tests.unit.dashboard.routed import ISSUER, routed

__all__ = ["routed"]


async def test_a_user_whose_groups_have_no_role_is_told_so_and_gets_no_session(routed: Site, monkeypatch) -> None:
    claims = OpenSessionRequest.Claims(issuer=ISSUER, subject="1", name="gus", groups=["guests"])
    monkeypatch.setattr(sign_on, "finish", lambda *_: claims)
    state = sign_on.derived("seed", "state")
    routed.client.headers["Cookie"] = f"{login._seed_cookie(state)}=seed"
    async with routed.client.get(routed.url(f"/sign-on/callback?code=1&state={state}")) as response:
        assert (response.status, SESSION_COOKIE in response.cookies) == (403, False)
        assert "No group of gus has a role" in await response.text()
