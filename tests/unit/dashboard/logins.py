"""Logs in to the dashboard as a user with a role."""

import re

from flota.dashboard.access.authentication import SESSION_COOKIE
from flota.specs.access.dashboard import ROLES
from flota.v1.users_pb2 import InviteUserRequest
from tests.unit.dashboard.conftest import Site


async def log_in(site: Site, name: str, role: str, *stacks: str) -> str:
    """Invite the user, log in, and return the path of the invitation link."""
    invited = await site.cluster.session.users.InviteUser(InviteUserRequest(name=name, role=ROLES[role], stacks=stacks))
    path = f"/invite/{invited.secret}"
    assert f"Welcome, {name}" in await site.get(path)
    async with site.client.post(site.url(path), allow_redirects=False) as answer:
        cookie = answer.cookies[SESSION_COOKIE]
    assert (cookie["secure"], cookie["httponly"]) == (True, True)
    site.client.headers["Cookie"] = f"{SESSION_COOKIE}={cookie.value}"
    site.csrf = re.findall(r'name="csrf" value="([^"]+)"', await site.get("/"))[0]
    return path
