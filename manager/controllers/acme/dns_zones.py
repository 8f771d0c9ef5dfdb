"""Finds where a dns-01 record belongs, and waits until it is served. Blocks, so only client.py imports it."""

import copy
import time

import dns.exception
import dns.flags
import dns.name
import dns.resolver

# Seconds until a zone's servers must serve a new record, and between the queries.
LIMIT, _INTERVAL = 300.0, 2.0
_MAX_ALIASES = 8


class DnsError(Exception):
    """A record cannot be placed, set or removed. The message is for users, and has no credentials."""


def place_of(name: str) -> tuple[str, str]:
    """Return the name at the end of a name's CNAME records, and its zone, without final dots. Raises DnsError."""
    try:
        target = _followed(dns.name.from_text(name))
        zone = target
        # Unlike dns.resolver.zone_for_name, this does not take the zone of a wildcard's CNAME target for the name's.
        while not _records(zone, "SOA"):
            zone = zone.parent()
    except dns.exception.DNSException as error:
        raise DnsError(f"this manager's resolver does not find the zone of {name}: {error}") from None
    return target.to_text(omit_final_dot=True).lower(), zone.to_text(omit_final_dot=True).lower()


def wait_until_served(zone: str, name: str, value: str) -> None:
    """Wait until each of the zone's own servers that answers has the TXT record, and one does. Raises DnsError.

    The manager's resolver is not asked for the record, because it would cache its absence.
    """
    end = time.monotonic() + LIMIT
    try:
        servers = {server: _addresses(server) for server in _records(dns.name.from_text(zone), "NS")}
    except dns.exception.DNSException as error:
        raise DnsError(f"this manager's resolver does not find the servers of {zone}: {error}") from None
    while True:
        answers = {server: _serves(addresses, name, value) for server, addresses in servers.items()}
        lagging = sorted(server.rstrip(".") for server, answer in answers.items() if answer is False)
        if any(answers.values()) and not lagging:
            return
        if time.monotonic() >= end:
            if not lagging:
                raise DnsError(f"no server of the zone {zone} answers this manager on port 53")
            raise DnsError(f"the record {name} was set, but after {LIMIT:.0f} s it is not on {', '.join(lagging)}")
        time.sleep(_INTERVAL)


def _followed(name: dns.name.Name) -> dns.name.Name:
    for _ in range(_MAX_ALIASES):
        targets = _records(name, "CNAME")
        # `*.example.com CNAME …` also answers for _acme-challenge.example.com, but only until that name has a record.
        if not targets or targets == _records(dns.name.from_text("*", name.parent()), "CNAME"):
            return name
        name = dns.name.from_text(targets[0])
    raise DnsError(f"the CNAME records at {name} form a loop, or a chain of over {_MAX_ALIASES} names")


def _records(name: dns.name.Name, kind: str) -> list[str]:
    """Return the records of the name itself, not those of a CNAME's target."""
    try:
        found = dns.resolver.resolve(name, kind, raise_on_no_answer=False).rrset
    except dns.resolver.NXDOMAIN:
        return []
    return [one.to_text() for one in found] if found is not None and found.name == name else []


def _addresses(server: str) -> list[str]:
    """Return a name server's addresses. One that has none is like one that is down."""
    try:
        return list(dns.resolver.resolve_name(server).addresses())
    except dns.exception.DNSException:
        return []


def _serves(addresses: list[str], name: str, value: str) -> bool | None:
    """Whether the server at these addresses has the record. None if it does not answer."""
    resolver = copy.copy(dns.resolver.get_default_resolver())
    resolver.nameservers = addresses
    # Addresses that do not answer, such as those of a filtered IPv6, must leave time for the others.
    resolver.lifetime = max(resolver.lifetime, resolver.timeout * len(addresses))
    resolver.set_flags(dns.flags.Flag(0))
    try:
        found = resolver.resolve(f"{name}.", "TXT", raise_on_no_answer=False)
    except dns.resolver.NXDOMAIN:
        return False
    except dns.exception.DNSException:
        return None
    return any(one.to_text() == f'"{value}"' for one in found.rrset or ())
