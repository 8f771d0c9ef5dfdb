"""The user's role is checked before a machine is touched: over SSH they are root there, whatever the swarm allows."""

from __future__ import annotations

from flota.client.errors import Forbidden
from flota.client.session import Session
from flota.rpc.auth.rights import role_word
from flota.v1.users_pb2 import GetCallerRequest, UserRole


async def require_admin(session: Session, command: str) -> None:
    """Raises Forbidden, AioRpcError."""
    if session.remote:
        user = (await session.users.GetCaller(GetCallerRequest())).user
        if user.role != UserRole.USER_ROLE_ADMIN:
            raise Forbidden(f"user {user.name} is {role_word(user.role)}: {command} needs the role admin")
