"""Turns failures at a registry into typed errors with a one-line message."""

import http.client
import os
import ssl
from contextlib import suppress
from typing import Any

from flota.rpc.errors import FlotaError
from flota.specs.docker_api.go_json import ERROR_ANSWER, read_json
from flota.specs.messages.diagnostics import offer
from flota.worker.images.errors import ImageNotFound, PullRefused, RateLimited, RegistryUnavailable, RegistryUnreachable

_NOT_THERE = {"manifest_unknown", "name_unknown", "name_invalid", "not_found"}
# Transient errors of a gateway in front of the registry.
_TRANSIENT = {408, 500, 502, 503, 504}
_LONGEST = 300
_LOGIN_HINT = "credentials: " + offer("flota login") + ", --with-registry-auth"
# The distribution registry reports every storage failure as _UNKNOWN_ERROR, with the cause in `detail`. Only a full
# disk (_FULL) is a permanent failure.
_UNKNOWN_ERROR, _FULL = "unknown error", "no space left on device"
# OpenSSL's reasons for an answer that is not TLS.
_NO_TLS = {"WRONG_VERSION_NUMBER", "HTTP_REQUEST", "PACKET_LENGTH_TOO_LONG", "RECORD_LAYER_FAILURE"}


class ConnectionFailed(Exception):
    """A server cannot be reached. The message is for users."""


class TemporaryFailure(RegistryUnavailable):
    """A failure that a retry may fix. `wait` is the Retry-After in seconds, and `timed_out` marks a timeout."""

    def __init__(self, message: str, *, wait: float = 0.0, timed_out: bool = False) -> None:
        super().__init__(message)
        self.wait = wait
        self.timed_out = timed_out


class TooManyRequests(TemporaryFailure, RateLimited):
    """A rate limit. A retry may succeed."""


class AccessDenied(PullRefused):
    """A refusal that holds for any request to the repository, not only for its method."""


class LoginLimited(RateLimited):
    """A token server limits a login, as Docker Hub does after several wrong ones. It may still serve anonymously."""


class Failures:
    """Builds the errors for requests to `host` about an image.

    `limit` is the idle timeout in seconds. `doing` describes the operation (default: "pulling IMAGE from").
    """

    def __init__(self, image: str, host: str, limit: float, doing: str = "") -> None:
        self._image = image
        self._host = host
        self._limit = limit
        self._is_pull = not doing
        self._doing = doing or f"pulling {image} from"

    def refusal(self, reason: str, kind: type[PullRefused] = PullRefused) -> PullRefused:
        """Return the error for denied access to the image."""
        # Docker Hub and GHCR answer for a missing repository as for a private one.
        doubt = "the image may not exist, or may need " if self._is_pull else ""
        message = f"registry {self._host} refuses {self._image}: {reason} ({doubt}" + _LOGIN_HINT + ")"
        return kind(message, reason)

    def denial(self, status: int, body: bytes) -> PullRefused:
        """Return the error for a refusal that no other request would change."""
        return self.refusal(_parse_error(status, body)[1], AccessDenied)

    def of_login(self, status: int, body: bytes, wait: float) -> FlotaError:
        """Return the error for an answer that refuses a login."""
        if status == 429:
            return LoginLimited(str(self.answer(status, body, wait=wait)), wait)
        return self.denial(status, body)

    def other(self, reason: str) -> RegistryUnavailable:
        """Return the error for a failing registry or an invalid response."""
        return RegistryUnavailable(self._failed(reason))

    def broken(self, reason: str) -> TemporaryFailure:
        """Return the error for an interrupted transfer."""
        return TemporaryFailure(self._failed(reason))

    def answer(self, status: int, body: bytes, *, wait: float = 0.0, manifest: bool = False) -> FlotaError:
        """The error for an HTTP status that is not a success."""
        code, reason = _parse_error(status, body)
        if status == 429 or code == "toomanyrequests":
            again = f" (try again in {wait:.0f} s)" if wait else ""
            return TooManyRequests(self._failed(f"{reason}{again}"), wait=wait)
        if status in (401, 403):
            return self.refusal(reason)
        if manifest and (status == 404 or code in _NOT_THERE):
            return ImageNotFound(f"no such image: {self._image} (registry {self._host} has none of that name)")
        if status in _TRANSIENT and _FULL not in reason:
            return TemporaryFailure(self._failed(reason), wait=wait)
        return self.other(reason)

    def connection_error(
        self, error: OSError | http.client.HTTPException | ConnectionFailed, timeout_factor: float = 1
    ) -> FlotaError:
        """Return the error for a missing or incomplete response. The timeout was `timeout_factor` times the limit."""
        if isinstance(error, ConnectionFailed):
            return RegistryUnreachable(f"registry {self._host} cannot be reached: {error}")
        if isinstance(error, TimeoutError):
            waited = self._limit * timeout_factor
            return TemporaryFailure(f"registry {self._host} sends nothing (for {waited:g} s)", timed_out=True)
        if isinstance(error, ssl.SSLCertVerificationError):
            return self.other(self._certificate(error.verify_message))
        if isinstance(error, ssl.SSLEOFError | ssl.SSLZeroReturnError | http.client.IncompleteRead):
            return self.broken("the connection ended too early")
        if isinstance(error, ssl.SSLError):
            if error.reason in _NO_TLS:
                reason = "it speaks plain HTTP, which is only trusted if `swarm update --insecure-registry` names it"
                return self.other(reason)
            return self.other(f"TLS with it fails: {error.reason or error}")
        if isinstance(error, http.client.RemoteDisconnected):
            return self.broken("the connection ended too early")
        if isinstance(error, OSError):
            return self.broken((os.strerror(error.errno) if error.errno else str(error)).lower())
        return self.broken(f"its response is not valid HTTP ({error!r})"[:_LONGEST])

    def _certificate(self, reason: str) -> str:
        return (
            f"its certificate is not trusted: {reason} (is its authority in /etc/docker/certs.d/{self._host}/ca.crt?)"
        )

    def _failed(self, reason: str) -> str:
        return f"{self._doing} registry {self._host} failed: {reason}"


def _parse_error(status: int, body: bytes) -> tuple[str, str]:
    """The error code, and a text for users, from the JSON of a registry or of a gateway in front of it."""
    with suppress(ValueError):
        document = read_json(body, ERROR_ANSWER)
        first = _first(document)
        code = str(first.get("code") or "").lower()
        keys = ("message", "details", "error_description", "error", "detail")
        message = next((one for key in keys if isinstance(one := first.get(key), str) and one), "")
        if message == _UNKNOWN_ERROR and isinstance(detail := first.get("detail"), str) and detail:
            message = detail
        if code or message:
            return code, ": ".join(one for one in (code, message[:_LONGEST]) if one)
    words = {401: "unauthorized", 403: "forbidden", 404: "not found", 429: "too many requests"}
    return "", f"status {status}" + (f" ({words[status]})" if status in words else "")


def _first(document: Any) -> dict[str, Any]:
    errors = document.get("errors") if isinstance(document, dict) else None
    if isinstance(errors, list) and errors and isinstance(errors[0], dict):
        return errors[0]
    return document if isinstance(document, dict) else {}
