"""Sets and removes TXT records with a provider of dns-lexicon.

Only client.py may import it: it blocks, changes the process's environment and handles a signal.
"""

import argparse
import io
import os
import re
import signal
from collections.abc import Callable, Iterator, Mapping
from contextlib import contextmanager, redirect_stderr, redirect_stdout
from typing import Any, NoReturn

import dns.inet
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
# Route 53 may have a private zone of the public one's name, and the library would take the first.
_DEFAULTS = {"ttl": _TTL, "route53": {"private_zone": "false"}}
# These APIs call a zone's own name @, for which the library would send an empty name.
_APEX_IS_AT = ("digitalocean", "hetzner")
# These fail to remove a record that is absent, as it is if they have refused to set it.
_REMOVE_ONLY_PRESENT = ("hetzner", "route53")
_TSIG_KEY = re.compile(r"[^:]+:[^:]+:(?:[A-Za-z0-9+/]{2}[A-Za-z0-9+/=]{2})+")


class _Declined(Exception):
    """A provider has returned False, and has logged the reason."""


class Provider:
    """A DNS provider and its credentials. The methods raise DnsError."""

    def __init__(self, name: str, credentials: Mapping[str, str]) -> None:
        self._name, self._credentials = name, credentials
        os.environ.update(credentials)

    def add(self, zone: str, name: str, value: str) -> None:
        """Add a TXT record. Other values of that name stay."""
        self._change(zone, f"set {name}", lambda records: records.create_record("TXT", self._owner(zone, name), value))

    def remove(self, zone: str, name: str, value: str) -> None:
        """Remove a TXT record, if it exists. Other values of that name stay."""
        record = "TXT", self._owner(zone, name), value

        def delete(records: Any) -> object:
            is_absent = self._name in _REMOVE_ONLY_PRESENT and not records.list_records(*record)
            return is_absent or records.delete_record(None, *record)

        self._change(zone, f"remove {name}", delete)

    def _owner(self, zone: str, name: str) -> str:
        return "@" if name == zone and self._name in _APEX_IS_AT else name

    def _change(self, zone: str, what: str, change: Callable[[Any], object]) -> None:
        # With `resolve_zone_name`, the library needs no list of suffixes. ddns reads the zone from its own section.
        options = {"provider_name": self._name, "domain": zone, "resolve_zone_name": True, self._name: {"domain": zone}}
        config = ConfigResolver()  # type: ignore[no-untyped-call]
        config.with_dict(options).with_env().with_dict(_DEFAULTS)
        errors = io.StringIO()
        try:
            # Some providers print, and standard output carries the messages to the manager.
            with _deadline(), redirect_stdout(io.StringIO()), redirect_stderr(errors):
                client = Client(config)
                self._check_credentials(client)
                with client as records:
                    if self._name == "ddns":
                        _raise_ddns_refusals(records.provider)
                    elif self._name == "route53":
                        _raise_route53_refusals(records.provider)
                    if change(records) is False:
                        raise _Declined
                    return
        except _Declined:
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
        if self._name != "ddns":
            return
        if not dns.inet.is_address(self._credentials.get(f"{prefix}DDNS_SERVER", "")):
            raise DnsError(f"{prefix}DDNS_SERVER must be an IP address, without a port")
        if not _TSIG_KEY.fullmatch(self._credentials.get(f"{prefix}AUTH_TOKEN", "").replace(" ", "")):
            raise DnsError(f"{prefix}AUTH_TOKEN must be ALGORITHM:KEY_NAME:KEY, with the key in base64")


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


def _raise_ddns_refusals(provider: Any) -> None:
    """Make the provider for RFC 2136 check the server's answer. It takes a refused update for a success."""
    send = provider._run_query

    def checked(message: object) -> None:
        if code := send(message).rcode():
            raise DnsError(f"the server answers {dns.rcode.to_text(code)}")

    provider._run_query = checked


def _raise_route53_refusals(provider: Any) -> None:
    """Make the provider for Route 53 check Amazon's answer. It takes a refused removal for a success."""
    send = provider._change_record_sets

    def checked(*change: object) -> None:
        if not send(*change):
            raise _Declined

    provider._change_record_sets = checked


def _explained(error: Exception) -> str:
    """Return the provider's answer if there is one. Unlike the text of an HTTPError, it has no URL with a token."""
    cause: BaseException | None = error
    while cause is not None:
        if isinstance(cause, requests.HTTPError) and cause.response is not None:
            return f"it answers {cause.response.status_code}: {cause.response.text}"
        cause = cause.__cause__ or cause.__context__
    return str(error) or type(error).__name__
