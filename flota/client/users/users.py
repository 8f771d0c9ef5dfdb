"""The findings of admins' changes to their own access."""

from flota.specs.findings import Finding
from flota.v1.users_pb2 import ListUsersRequest, UserRole
lazy from flota.client.session import Session


async def of_resignation(session: Session, name: str) -> list[Finding]:
    """Return the findings for the admin `name`, who is about to give up that role or to remove that user."""
    users = (await session.users.ListUsers(ListUsersRequest())).users
    text = f"you are {name}: your dashboard sessions end, and you cannot undo this"
    if any(user.role == UserRole.USER_ROLE_ADMIN and user.name != name for user in users):
        return [Finding(text, remedy="another admin can")]
    return [Finding(f"{text}; no other user is an admin, so only root on a manager can")]
