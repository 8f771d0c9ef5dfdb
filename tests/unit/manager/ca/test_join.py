"""How a joining node reads a manager's address and the CA's answer."""

from types import SimpleNamespace

import pytest

from flota.manager.ca import join
from flota.v1.ca_pb2 import IssueNodeCertificateResponse
from flota.v1.types_pb2 import NODE_AVAILABILITY_ACTIVE


@pytest.mark.parametrize(
    ("given", "address"),
    [
        ("m1", "m1:2377"),
        ("4000", "4000:2377"),
        ("m1:4000", "m1:4000"),
        ("2001:db8::1", "[2001:db8::1]:2377"),
        ("[2001:db8::1]", "[2001:db8::1]:2377"),
        ("[2001:db8::1]:4000", "[2001:db8::1]:4000"),
    ],
)
def test_only_an_address_without_a_port_gets_the_default_port(given, address):
    assert join.with_port(given) == address


@pytest.mark.parametrize(("sent", "removed"), [({"raft_ids": [7]}, (7,)), ({}, ()), (None, None)])
async def test_an_empty_list_of_removed_members_differs_from_a_missing_one(sent, removed):
    async def issue(request, **options):
        return IssueNodeCertificateResponse(removed_members=sent)

    issued = await join._issue(SimpleNamespace(IssueNodeCertificate=issue), b"", NODE_AVAILABILITY_ACTIVE)
    assert issued.removed_members == removed
