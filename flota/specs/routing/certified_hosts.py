"""The hosts of routes for which the swarm obtains a certificate. Pure."""

from collections.abc import Collection

from flota.v1.specs_pb2 import AcmeConfig


def is_internal(host: str, domains: Collection[str]) -> bool:
    """Whether the host is one of these domains or a subdomain of one."""
    return any(host == domain or host.endswith(f".{domain}") for domain in domains)


def validates_by_dns(acme: AcmeConfig) -> bool:
    """Whether these settings name a way to set DNS records."""
    return bool(acme.dns_provider or acme.dns_command)


def is_ordered(host: str, acme: AcmeConfig) -> bool:
    """Whether these settings order a certificate for the host. A wildcard needs validation by DNS."""
    return bool(host and (acme.email or acme.server) and (validates_by_dns(acme) or not host.startswith("*")))
