"""The credentials that a node shows to a registry. Pure."""

import base64
from collections.abc import Mapping
from dataclasses import dataclass, field

from flota.rpc.errors import InvalidArgument
from flota.specs.images.registry_logins import login_of_header


@dataclass(frozen=True)
class Credentials:
    """A user name and password, an identity token that is exchanged for access tokens, or an access token."""

    user: str = ""
    password: str = field(default="", repr=False)
    identity_token: str = field(default="", repr=False)
    registry_token: str = field(default="", repr=False)

    @classmethod
    def of(cls, login: Mapping[str, str]) -> Credentials | None:
        """Return the credentials of a login; None for an empty one. Raises ValueError."""
        found = cls(*(login.get(key, "") for key in ("username", "password", "identitytoken", "registrytoken")))
        if not (found.registry_token.isascii() and found.registry_token.isprintable()):
            raise ValueError("registrytoken is not printable ASCII")
        return found if login else None

    @property
    def basic(self) -> str:
        """The value for HTTP basic authentication: base64 of "user:password"."""
        return base64.b64encode(f"{self.user}:{self.password}".encode()).decode()


def credentials(registry_auth: str) -> Credentials | None:
    """Parse X-Registry-Auth; None if it is empty or has no credentials. Raises InvalidArgument."""
    try:
        return Credentials.of(login_of_header(registry_auth))
    except ValueError as error:
        raise InvalidArgument(f"invalid registry_auth: {error}") from None
