"""Remembers the logins that registries have refused, because repeating a wrong one can lock its account.

A registry may refuse a valid login for one repository. So a pull from another repository still sends the login, but
only after it has failed without one. The lookups of a command come in a burst, and all stop at the first refusal:
each of them renews it, so that it lasts as long as the command does.
"""

import asyncio
import time
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager, suppress
from dataclasses import dataclass

from flota.rpc.errors import FlotaError
from flota.specs.images.registry_logins import registry_host
from flota.worker.images.distribution.credentials import Credentials
from flota.worker.images.registry.failures import Failures

# Seconds for which a refusal counts. It is short, because the registry may accept the same login again.
REMEMBERED = 10.0
# Seconds after which lookups no longer renew a refusal.
_LONGEST = 300.0
# Seconds that a request waits for the answer to another one with the same login. A token server delays wrong logins for
# everybody, while a registry may be slow for one repository only.
_MAX_WAIT, _MAX_WAIT_FOR_TOKEN = 3.0, 30.0
# The statuses that a registry gives for the login itself. 403 and 404 may be about the repository.
_ABOUT_THE_LOGIN = (400, 401, 429)

type _Key = tuple[str, Credentials]


@dataclass
class _Refusal:
    key: _Key
    # The repository whose requests no longer send the login; None after `retry`.
    path: str | None
    stops_lookups: bool
    status: int
    body: bytes
    wait: float
    at: float
    renewed_at: float = 0.0


class RefusedLogins:
    """The recent refusals of logins, and the requests that are trying one."""

    def __init__(self) -> None:
        self.trying: dict[_Key, asyncio.Event] = {}
        self._refusals: list[_Refusal] = []

    def add(self, refusal: _Refusal) -> None:
        self._refusals = [*self._recent(), refusal]

    def of(self, key: _Key) -> list[_Refusal]:
        """Return the recent refusals of a login."""
        return [one for one in self._recent() if one.key == key]

    def retry(self, host: str, credentials: Credentials) -> None:
        """Let the next request that needs the login send it."""
        for one in self.of((registry_host(host), credentials)):
            one.path, one.stops_lookups = None, False

    def renew(self, host: str, credentials: Credentials) -> None:
        """Note that a lookup with the login has ended."""
        for one in self.of((registry_host(host), credentials)):
            if one.path is not None:
                one.renewed_at = min(time.monotonic(), one.at + _LONGEST)

    def _recent(self) -> list[_Refusal]:
        return [one for one in self._refusals if time.monotonic() - max(one.at, one.renewed_at) < REMEMBERED]


class Login:
    """One operation's use of a login at the repository `path`. `is_lookup` marks the resolution of a tag."""

    def __init__(
        self, credentials: Credentials, refused: RefusedLogins, host: str = "", path: str = "", is_lookup: bool = False
    ) -> None:
        self.credentials = credentials
        self._refused = refused
        self._key = registry_host(host), credentials
        self._path = path
        self._is_lookup = is_lookup
        self._refusal: _Refusal | None = None
        self._is_withheld = self._is_needed = False

    @asynccontextmanager
    async def sending(self, failures: Failures, *, for_token: bool = False) -> AsyncIterator[None]:
        """Enclose a request that has the login. Raises the error of a refusal that counts for it instead."""
        if (other := self._refused.trying.get(self._key)) is not None:
            with suppress(TimeoutError):
                await asyncio.wait_for(other.wait(), _MAX_WAIT_FOR_TOKEN if for_token else _MAX_WAIT)
        refusals = self._refused.of(self._key)
        own = self._refusal or next(filter(self._is_final, refusals), None)
        self._is_withheld = own is None and bool(refusals) and not self._is_needed
        if (refusal := refusals[-1] if self._is_withheld else own) is not None:
            raise failures.of_login(refusal.status, refusal.body, refusal.wait)
        answered = self._refused.trying.setdefault(self._key, asyncio.Event())
        try:
            yield
        finally:
            answered.set()
            if self._refused.trying.get(self._key) is answered:
                del self._refused.trying[self._key]

    def refused(self, failures: Failures, status: int, body: bytes, wait: float = 0.0) -> FlotaError:
        """Remember the answer that refuses the login, and return its error."""
        stops_lookups = self._is_lookup and status in _ABOUT_THE_LOGIN
        self._refusal = _Refusal(self._key, self._path, stops_lookups, status, body, wait, time.monotonic())
        self._refused.add(self._refusal)
        return failures.of_login(status, body, wait)

    def insist(self) -> bool:
        """Note that the repository needs a login. Returns whether it was withheld, and may be sent now."""
        self._is_needed = True
        return self._is_withheld

    def _is_final(self, refusal: _Refusal) -> bool:
        return refusal.path == self._path or (self._is_lookup and refusal.stops_lookups)
