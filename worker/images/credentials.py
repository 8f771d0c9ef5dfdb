"""Registry credentials, as Docker's API carries them (X-Registry-Auth). Pure."""

import base64
import binascii
from dataclasses import dataclass, field
from typing import Any

from flota.rpc.errors import InvalidArgument
from flota.worker.images.json_documents import from_json

_FORM = "base64 of a JSON object with username and password, or identitytoken, is needed"


@dataclass(frozen=True)
class Credentials:
    """A user name and password, an identity token that is exchanged for access tokens, or an access token."""

    user: str = ""
    password: str = field(default="", repr=False)
    identity_token: str = field(default="", repr=False)
    registry_token: str = field(default="", repr=False)

    @property
    def basic(self) -> str:
        """The value for HTTP basic authentication: base64 of "user:password"."""
        return _basic(self.user, self.password)


def credentials(registry_auth: str) -> Credentials | None:
    """Parse X-Registry-Auth; None if it is empty or has no credentials. Raises InvalidArgument."""
    if not registry_auth:
        return None
    given = _parse(registry_auth)
    token, user, password = (_text(given, key) for key in ("identitytoken", "username", "password"))
    if access := _text(given, "registrytoken"):
        if not (access.isascii() and access.isprintable()):
            raise InvalidArgument(f"invalid registry_auth: registrytoken is not printable ASCII; {_FORM}")
        return Credentials(registry_token=access)
    if token:
        return Credentials(user, "", token)
    if user:
        return Credentials(user, password)
    if coded := _text(given, "auth"):
        return Credentials(*_decoded(coded))
    return None


def name_and_password(registry_auth: str) -> tuple[str, str]:
    """Return the user name and password. Raises InvalidArgument if they are missing, even if a token is given."""
    given = _parse(registry_auth)
    user, password = _text(given, "username"), _text(given, "password")
    if not user or not password:
        raise InvalidArgument("invalid registry_auth: username and password are needed")
    return user, password


def _parse(registry_auth: str) -> dict[str, Any]:
    # Clients use both base64 alphabets, with and without padding.
    text = registry_auth.strip().translate(str.maketrans("-_", "+/")).rstrip("=")
    try:
        given = from_json(base64.b64decode(text + "=" * (-len(text) % 4), validate=True))
    except (binascii.Error, ValueError):
        given = None
    if not isinstance(given, dict):
        # The value is a secret: the message must not quote it.
        raise InvalidArgument(f"invalid registry_auth: {_FORM}")
    return given


def _decoded(coded: str) -> tuple[str, str]:
    try:
        user, colon, password = base64.b64decode(coded + "=" * (-len(coded) % 4), validate=True).decode().partition(":")
    except ValueError:
        colon = ""
    if not colon:
        raise InvalidArgument(f"invalid registry_auth: auth is not base64 of NAME:PASSWORD; {_FORM}")
    return user, password


def _text(given: dict[str, Any], key: str) -> str:
    value = given.get(key) or ""
    if not isinstance(value, str):
        raise InvalidArgument(f"invalid registry_auth: {key} is no text; {_FORM}")
    return value


def _basic(user: str, password: str) -> str:
    return base64.b64encode(f"{user}:{password}".encode()).decode()
