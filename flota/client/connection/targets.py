"""A session's target: the swarm's address and the user's identity."""

import os
from typing import NamedTuple
lazy from pathlib import Path

from flota.client.connection.addresses import address_of
from flota.client.connection.target_selection import choose
from flota.client.errors import InvalidInput
lazy from flota.client.connection.contexts import Context, load
lazy from flota.client.connection.credentials import unpack

# A named tuple evaluates its annotations, but not an alias in them. So only the use of a context imports its module.
type _OptionalContext = Context | None


class Target(NamedTuple):
    """A session's destination.

    `context` is the CLI context that supplied the address, if any. `credentials` is the value of FLOTA_CREDENTIALS.
    """

    address: str
    context: _OptionalContext = None
    credentials: str = ""

    @property
    def certificates(self) -> Path:
        """The directory of the user's ca.pem, cert.pem and key.pem."""
        if self.context is not None:
            return self.context.directory
        return Path(os.environ.get("FLOTA_CERT_PATH") or Path.home() / ".config/flota/user")


def target_of(host: str = "", context: str = "") -> Target:
    """Resolve the --host and --context flags to a Target. Raises InvalidInput, Missing."""
    if host and context:
        raise InvalidInput("--host cannot be combined with --context: a context has its own managers")
    host, context, credentials = choose(host, context)
    if host:
        return Target(address_of(host), credentials=credentials)
    if credentials:
        return Target(unpack(credentials)[0], credentials=credentials)
    if not context:
        # CI systems pass an empty value for a secret that a job may not read. Such a job must not use its runner's
        # swarm.
        raise InvalidInput("FLOTA_CREDENTIALS is empty: give it the value of `flota user create --ci`, or unset it")
    found = load(context)
    return Target(found.address, found)
