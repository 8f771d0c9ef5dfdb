"""The Authorization header for a repository: user name and password, or a token that expires and is renewed.

The token protocol is that of distribution (docs/spec/auth: token, oauth).
"""

import asyncio
from collections.abc import Awaitable, Callable, Mapping, Sequence
from contextlib import nullcontext
from typing import Any

from flota.specs.docker_api.go_json import TOKEN_ANSWER, read_json
from flota.worker.images.registry.challenges import Challenge
from flota.worker.images.registry.failures import Failures
from flota.worker.images.registry.refused_logins import Login

# A token without `expires_in` is valid for _LASTS seconds. A token is renewed up to _BEFORE seconds before it expires.
_LASTS = 60.0
_BEFORE = 5.0
_CLIENT = "flota"
_REFUSED = (400, 401, 403, 404)
# The longest Retry-After, in seconds, that a pull waits for. A longer rate limit is reported immediately.
MAX_RETRY_AFTER = 3.0

# Sends a request to a token server: realm, parameters, headers, whether to POST. Returns status, body and Retry-After.
type Ask = Callable[[str, Mapping[str, str], Mapping[str, str], bool], Awaitable[tuple[int, bytes, float]]]


class Authorization:
    """Authorization for one repository.

    Tokens are requested with `scopes`, or by default with the scope in the registry's challenge. `ask` raises
    RegistryUnavailable.
    """

    def __init__(
        self, path: str, login: Login | None, failures: Failures, ask: Ask, scopes: Sequence[str] = ()
    ) -> None:
        self._usual = f"repository:{path}:pull" if path else ""
        self._scopes = tuple(scopes)
        self.login = login
        self._failures = failures
        self._ask = ask
        self._value = ""
        # The challenge that tokens are requested for. If it is set from outside, the first request has a token.
        self.challenge: Challenge | None = None
        # The last header that the server has not refused.
        self.accepted = ""
        self._renew_at = 0.0
        self._changing = asyncio.Lock()

    async def value(self) -> str:
        """The Authorization header; empty until the registry asks for one. Raises PullRefused, RegistryUnavailable."""
        async with self._changing:
            if self.challenge is not None and asyncio.get_running_loop().time() >= self._renew_at:
                await self._get_token(self.challenge)
            return self._value

    @property
    def is_untried_login(self) -> bool:
        """Whether the header is the login itself, and the registry has not accepted it yet."""
        return self.challenge is None and self._value != self.accepted

    async def answer(self, challenges: Sequence[Challenge], used: str) -> bool:
        """Handle a 401 for a request that had the header `used`. Returns whether there is a new header to retry with.

        Raises PullRefused, RegistryUnavailable.
        """
        known = self.login and self.login.credentials
        async with self._changing:
            if self._value != used:
                # Another request has renewed the header meanwhile.
                return True
            if known and known.registry_token:
                self._value = f"Bearer {known.registry_token}"
                return self._value != used
            for one in challenges:
                if one.scheme == "bearer" and one.parameters.get("realm"):
                    # A token that has worked may have expired. One that never has is as good as the next.
                    if used == self.accepted or not self._has_token_for(one):
                        await self._get_token(one)
                    return self._value != used
                if one.scheme == "basic" and known and not known.identity_token:
                    self._value = f"Basic {known.basic}"
                    return self._value != used
            return False

    def _has_token_for(self, challenge: Challenge) -> bool:
        keys = ("realm", "service") if self._scopes else ("realm", "service", "scope")
        last = self.challenge
        return last is not None and all(
            challenge.parameters.get(key) in (None, last.parameters.get(key)) for key in keys
        )

    async def _get_token(self, challenge: Challenge) -> None:
        login, asked = self.login, challenge.parameters
        known = login.credentials if login else None
        self.challenge, self._renew_at = challenge, 0.0
        scope = " ".join(self._scopes) or asked.get("scope") or self._usual
        parameters = {"scope": scope} if scope else {}
        if asked.get("service"):
            parameters["service"] = asked["service"]
        headers: dict[str, str] = {}
        exchange = known is not None and bool(known.identity_token)
        if known is not None and exchange:
            parameters |= {"grant_type": "refresh_token", "refresh_token": known.identity_token, "client_id": _CLIENT}
        elif known is not None:
            parameters["account"] = known.user
            headers["Authorization"] = f"Basic {known.basic}"
        async with login.sending(self._failures, for_token=True) if login else nullcontext():
            status, body, wait = await self._ask(asked["realm"], parameters, headers, exchange)
            if login and (status in _REFUSED or (status == 429 and not 0 < wait <= MAX_RETRY_AFTER)):
                raise login.refused(self._failures, status, body, wait)
        if status in _REFUSED:
            raise self._failures.denial(status, body)
        if status != 200:
            raise self._failures.answer(status, body, wait=wait)
        document = _document(body)
        token = document.get("token") or document.get("access_token")
        if not isinstance(token, str) or not token:
            raise self._failures.other("its token server returned no token")
        lasts = document.get("expires_in")
        seconds = float(lasts) if isinstance(lasts, int | float) and lasts > 0 else _LASTS
        self._renew_at = asyncio.get_running_loop().time() + seconds - min(_BEFORE, seconds / 4)
        self._value = f"Bearer {token}"


def _document(body: bytes) -> dict[str, Any]:
    try:
        found = read_json(body, TOKEN_ANSWER)
    except ValueError:
        return {}
    return found if isinstance(found, dict) else {}
