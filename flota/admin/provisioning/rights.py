"""Checks the user's role before a machine is changed: over SSH the user is root there, regardless of that role."""

from flota.client.errors import Forbidden
from flota.client.session import Session
from flota.rpc.auth.rights import role_word
from flota.specs.messages.diagnostics import Diagnostic
from flota.specs.messages.error_reasons import Reason
from flota.v1.users_pb2 import GetCallerRequest, UserRole


async def require_admin(session: Session, command: str) -> None:
    """Raise Forbidden unless the user is an admin. Also raises AioRpcError."""
    if session.remote:
        user = (await session.users.GetCaller(GetCallerRequest())).user
        if user.role != UserRole.USER_ROLE_ADMIN:
            message = f"user {user.name} is {role_word(user.role)}: {command} needs the role admin"
            raise Forbidden(Diagnostic(message, Reason.ROLE_NEEDED))
