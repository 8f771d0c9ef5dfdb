"""Sets and removes TXT records with a provider of dns-lexicon.

Only client.py may import it: it blocks, changes the process's environment and handles a signal.
"""

import argparse
import io
import os
import signal
from collections.abc import Callable, Iterator, Mapping
from contextlib import contextmanager, redirect_stderr, redirect_stdout
from typing import Any, NoReturn

import dns.rcode
import requests
from lexicon.client import Client
from lexicon.config import ConfigResolver

from flota.manager.certificates.dns_credentials import masked
from flota.manager.controllers.acme.dns_zones import DnsError
from flota.specs.routing.reverse_proxy import DNS, PURPOSE

# Seconds for logging in and changing one record. Most providers set no timeout themselves.
LIMIT = 120
# A record's time to live is the shortest wait after a failed order. Some providers refuse less.
_TTL = 300


class Provider:
    """A DNS provider and its credentials. The methods raise DnsError."""

    def __init__(self, name: str, credentials: Mapping[str, str]) -> None:
        self._name, self._credentials = name, credentials
        os.environ.update(credentials)

    def add(self, zone: str, name: str, value: str) -> None:
        """Add a TXT record. Other values of that name stay."""
        self._change(zone, f"set {name}", lambda records: records.create_record("TXT", name, value))

    def remove(self, zone: str, name: str, value: str) -> None:
        """Remove a TXT record. Other values of that name stay."""
        self._change(zone, f"remove {name}", lambda records: records.delete_record(None, "TXT", name, value))

    def _change(self, zone: str, what: str, change: Callable[[Any], object]) -> None:
        # With `resolve_zone_name`, the library needs no list of suffixes. ddns reads the zone from its own section.
        options = {"provider_name": self._name, "domain": zone, "resolve_zone_name": True, self._name: {"domain": zone}}
        config = ConfigResolver()  # type: ignore[no-untyped-call]
        config.with_dict(options).with_env().with_dict({"ttl": _TTL})
        errors = io.StringIO()
        try:
            # Some providers print, and standard output carries the messages to the manager.
            with _deadline(), redirect_stdout(io.StringIO()), redirect_stderr(errors):
                client = Client(config)
                self._check_credentials(client)
                with client as records:
                    if self._name == "ddns":
                        _raise_refusals(records.provider)
                    if change(records) is not False:
                        return
            # Such a provider has logged the reason.
            why = errors.getvalue().strip().rpartition("\n")[2] or "it gives no reason"
        except Exception as error:  # noqa: BLE001 - each provider has its own
            why = _explained(error)
        raise DnsError(f"the DNS provider {self._name} did not {what}: {masked(why, self._credentials)}")

    def _check_credentials(self, client: Client) -> None:
        prefix = f"LEXICON_{self._name}_".upper()
        if not any(name.startswith(prefix) for name in self._credentials):
            client.provider_class.configure_parser(parser := argparse.ArgumentParser())
            names = ", ".join(prefix + option.upper() for option in vars(parser.parse_args([])))
            raise DnsError(f"no secret with the label {PURPOSE}={DNS} sets any of {names}")


@contextmanager
def _deadline() -> Iterator[None]:
    def expire(*_: object) -> NoReturn:
        raise DnsError(f"no answer within {LIMIT} s")

    signal.signal(signal.SIGALRM, expire)
    signal.alarm(LIMIT)
    try:
        yield
    finally:
        signal.alarm(0)


def _raise_refusals(provider: Any) -> None:
    """Make the provider for RFC 2136 check the server's answer. It takes a refused update for a success."""
    send = provider._run_query

    def checked(message: object) -> None:
        if code := send(message).rcode():
            raise DnsError(f"the server answers {dns.rcode.to_text(code)}")

    provider._run_query = checked


def _explained(error: Exception) -> str:
    """Return the provider's answer if there is one. Unlike the text of an HTTPError, it has no URL with a token."""
    cause: BaseException | None = error
    while cause is not None:
        if isinstance(cause, requests.HTTPError) and cause.response is not None:
            return f"it answers {cause.response.status_code}: {cause.response.text}"
        cause = cause.__cause__ or cause.__context__
    return str(error) or type(error).__name__
