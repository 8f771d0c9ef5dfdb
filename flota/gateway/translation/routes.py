"""The CA for the front door's certificates (ACME), from Docker's API. Pure."""

from __future__ import annotations

from flota.gateway.translation.fields import Fields
from flota.v1.specs_pb2 import AcmeConfig


def asked_acme(given: Fields) -> AcmeConfig:
    """`Acme` of a swarm. Raises InvalidArgument."""
    return AcmeConfig(
        email=given.text("Email"),
        server=given.text("Server"),
        server_root=given.text("ServerRoot"),
        dns_command=given.text("DnsCommand"),
        eab_secret=given.text("EabSecret"),
        profile=given.text("Profile"),
    )
