"""Invitations: short-lived, single-use secrets with which a new user registers.

An invitation has the format of a join token and is proven in the TLS handshake in the same way (rpc/auth/tokens.py).
Its holder may call only AcceptInvitation. The store keeps the secret's hash, and the certificate of the CA that is
derived from the secret.
"""

import hashlib
import hmac

from flota.manager.clocks.clock import seconds, timestamp
from flota.rpc.auth.tokens import JoinToken, join_authority
from flota.rpc.errors import FailedPrecondition, InvalidArgument, PermissionDenied
from flota.specs.messages.command_lines import shell_words
from flota.v1.objects_pb2 import Cluster
from flota.v1.users_pb2 import User

DEFAULT_LIFE, MAX_LIFE = 3600.0, 7 * 86400.0
# The limit on open invitations. Managers list each invitation's CA in every TLS handshake.
MAX_INVITATIONS = 100


def invite(cluster: Cluster, user: User, life: float, now: float) -> JoinToken:
    """Give `user` an invitation, replacing any earlier one. Raises InvalidArgument, FailedPrecondition."""
    if not 0 < life <= MAX_LIFE:
        raise InvalidArgument.of("life", f"{life:g}s", "more than 0s, up to 168h, is allowed")
    user.ClearField("invitation")
    for other in cluster.users.values():
        if other.HasField("invitation") and seconds(other.invitation.expires_at) <= now:
            other.ClearField("invitation")
    if sum(other.HasField("invitation") for other in cluster.users.values()) >= MAX_INVITATIONS:
        raise FailedPrecondition(f"{MAX_INVITATIONS} invitations are open: wait until some are accepted or expire")
    token = JoinToken.make(cluster.root_ca.certificate)
    user.invitation.secret_hash = _hash(token.secret)
    user.invitation.authority = join_authority(token)
    user.invitation.expires_at.CopyFrom(timestamp(now + life))
    return token


def redeem(cluster: Cluster, secret: str, now: float) -> User:
    """Consume the invitation with this secret and return its user. Raises PermissionDenied."""
    wanted = _hash(secret)
    for user in cluster.users.values():
        if hmac.compare_digest(user.invitation.secret_hash, wanted):
            if seconds(user.invitation.expires_at) <= now:
                raise PermissionDenied(
                    f"the invitation has expired: ask for another (flota user invite {shell_words(user.name)})"
                )
            user.ClearField("invitation")
            return user
    raise PermissionDenied("the invitation was used, withdrawn or has expired: ask for another (flota user invite)")


def _hash(secret: str) -> bytes:
    return hashlib.sha256(secret.encode()).digest()
