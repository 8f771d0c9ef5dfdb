"""The caller of an RPC, as the transport authenticates it.

On a unix socket the kernel's file permissions have decided: CALLER_LOCAL. Between machines the client certificate
identifies the node, and the cluster gives its current role (authentication.py).
"""

import datetime
from collections.abc import Callable, Mapping
from contextvars import ContextVar
from dataclasses import dataclass, field, replace
from typing import Protocol
from urllib.parse import unquote

from flota.rpc.errors import PermissionDenied, Unauthenticated
from flota.v1.auth_pb2 import Caller as Kind
from flota.v1.types_pb2 import NodeRole
from flota.v1.users_pb2 import User, UserRole

ALWAYS = datetime.datetime.min.replace(tzinfo=datetime.UTC)


@dataclass(frozen=True)
class Caller:
    """The caller. `node_id` is empty for local callers and joiners; for a joiner `role` is its token's role.

    `address` is where the call came from (no port), as the manager saw it that it reached first; empty for sockets.
    `since` is when the certificate begins; for ever of a caller that another manager names. `was_manager`: the
    certificate is a manager's, but the cluster has the node as a worker.
    """

    kind: "Kind.ValueType"
    node_id: str = ""
    role: "NodeRole.ValueType" = NodeRole.NODE_ROLE_WORKER
    address: str = ""
    since: datetime.datetime = ALWAYS
    was_manager: bool = False
    # Of a person: the name and the number of the certificate, and the role that the cluster gives them now.
    user: str = ""
    serial: str = ""
    user_role: "UserRole.ValueType" = UserRole.USER_ROLE_UNSPECIFIED
    # That an operator may change; empty = all.
    stacks: frozenset[str] = frozenset()

    def to_metadata(self) -> str:
        """For a manager that passes a call on to the leader."""
        text = f"{int(self.kind)} {int(self.role)} {self.node_id} {self.address}"
        return f"{text} {self.user} {self.serial}" if self.user else text

    @classmethod
    def from_metadata(cls, text: str) -> "Caller":
        """Read what `to_metadata` wrote. Raises Unauthenticated."""
        try:
            kind, role, node_id, *rest = text.split(" ")
            user, serial = (rest.pop(1), rest.pop(1)) if len(rest) == 3 else ("", "")
            if (int(kind) == Kind.CALLER_USER) != bool(user):
                raise ValueError
            role_ = NodeRole.ValueType(int(role))
            return cls(Kind.ValueType(int(kind)), node_id, role_, "".join(rest), user=user, serial=serial)
        except ValueError:
            raise Unauthenticated(f"malformed forwarded caller {text!r}") from None


class UserRemoved(PermissionDenied):
    """The cluster has signed the certificate, but has no such user any longer. `caller` is that user without a role."""

    def __init__(self, caller: Caller) -> None:
        super().__init__(f"user {caller.user} was removed, or has another certificate now")
        self.caller = replace(caller, user_role=UserRole.USER_ROLE_UNSPECIFIED, stacks=frozenset())


LOCAL = Caller(Kind.CALLER_LOCAL)
_current: ContextVar[Caller] = ContextVar("caller")


def current_caller() -> Caller:
    """The caller of the RPC that this handler answers. The gate sets it; a direct call from this process is local."""
    return _current.get(LOCAL)


def set_caller(caller: Caller) -> None:
    """Used by the interceptor before it runs a handler."""
    _current.set(caller)


def host_of_peer(peer: str) -> str:
    """The address in gRPC's name for the other end ("ipv4:10.0.0.1:4711", "ipv6:%5B::1%5D:4711"); empty for sockets."""
    kind, _, rest = peer.partition(":")
    if kind not in ("ipv4", "ipv6"):
        return ""
    return unquote(rest).rpartition(":")[0].strip("[]")


class Authenticator(Protocol):
    """Identifies a peer by its certificate and the chain it presents (PEM)."""

    def __call__(self, chain_pem: bytes) -> Caller: ...

    def now(self, caller: Caller) -> Caller:
        """The current identity and role of a caller that was authenticated before, or that another manager names."""
        ...


# A node's id, the role that its certificate gives it, and since when that is good → the role it has now. None: nothing
# is known of the node that is newer than the certificate.
RoleNow = Callable[[str, "NodeRole.ValueType", datetime.datetime], "NodeRole.ValueType | None"]


def _only_certificates(*_: object) -> None:
    return None


@dataclass(frozen=True)
class Trust:
    """What a manager trusts at the moment. `root_pem` may be several certificates.

    `joiners` maps the PEM of a join authority to its token's role. `invited` has the authorities of open invitations.
    `former_root_pem` counts only for users' recorded keys.
    """

    root_pem: bytes
    joiners: tuple[tuple[bytes, "NodeRole.ValueType"], ...] = ()
    removed_nodes: frozenset[str] = frozenset()
    role_now: RoleNow = _only_certificates
    users: Mapping[str, User] = field(default_factory=dict)
    invited: tuple[bytes, ...] = ()
    former_root_pem: bytes = b""

    def signs_like(self, other: "Trust") -> bool:
        """Whether the same authorities sign certificates, with the same meaning."""
        same_roots = (self.root_pem, self.former_root_pem) == (other.root_pem, other.former_root_pem)
        return same_roots and self.joiners == other.joiners
