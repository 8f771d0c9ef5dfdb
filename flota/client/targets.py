"""Which swarm a command goes to, and as whom: flags first, then variables, then the context in use."""

from __future__ import annotations

import os
from pathlib import Path
from typing import NamedTuple

from flota.client import contexts
from flota.client.addresses import DEFAULT_HOST, address_of
from flota.client.contexts import Context
from flota.client.errors import InvalidInput


class Target(NamedTuple):
    """`context` is where the address comes from, if from one. `credentials` is the value of FLOTA_CREDENTIALS."""

    address: str
    context: Context | None = None
    credentials: str = ""

    @property
    def certificates(self) -> Path:
        """The directory of the user's ca.pem, cert.pem and key.pem."""
        if self.context is not None:
            return self.context.directory
        return Path(os.environ.get("FLOTA_CERT_PATH") or Path.home() / ".config/flota/user")


def target_of(host: str = "", context: str = "") -> Target:
    """`host` and `context` are the flags' values. Raises InvalidInput, Missing."""
    if host and context:
        raise InvalidInput("--host cannot be combined with --context: a context has its own managers")
    credentials = os.environ.get("FLOTA_CREDENTIALS", "").strip()
    if not context and (host := host or os.environ.get("FLOTA_HOST", "")):
        return Target(address_of(host), credentials=credentials)
    context = context or os.environ.get("FLOTA_CONTEXT", "")
    if not context and credentials:
        from flota.client.credentials import unpack

        return Target(unpack(credentials)[0], credentials=credentials)
    name = context or contexts.current()
    if name == contexts.DEFAULT:
        return Target(DEFAULT_HOST)
    found = contexts.load(name)
    return Target(found.address, found)
