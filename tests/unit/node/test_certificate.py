"""The messages for a node certificate that is expired or not yet valid."""

import time
from datetime import UTC, datetime, timedelta
from unittest.mock import patch

import pytest
from cryptography import x509

from flota.manager.ca.certificates import Signer, create_request, create_root
from flota.node.certificate import OtherClock, problem
from flota.v1.types_pb2 import NodeRole

NOW = datetime(2030, 6, 1, 12, tzinfo=UTC)
YEAR = timedelta(days=365)
ADVICE = "run flota swarm leave, then what flota swarm join-token worker prints on a manager"


def certificate() -> x509.Certificate:
    """Return a certificate that is valid from NOW until 30 August. Only stored ones of 0.2.0 have so late a start."""
    root, key = create_root()
    request, _ = create_request()
    with patch("flota.manager.ca.certificates.EARLIEST", NOW):
        chain = Signer(root, key).sign(request, "n1", NodeRole.NODE_ROLE_WORKER, "c1", now=NOW)
    return x509.load_pem_x509_certificate(chain)


MINE = certificate()


@pytest.mark.parametrize(
    ("now", "theirs", "said"),
    [
        (NOW, None, ""),
        # Once the local clock is correct, a wrong time received earlier is not reported.
        (NOW, NOW + YEAR, ""),
        (
            NOW + YEAR,
            NOW,
            "the clock of this machine says 2031-06-01 12:00:00 UTC, and that of the manager at 10.0.0.1:2377 "
            "2030-06-01 12:00:00 UTC: set the wrong one right",
        ),
        (
            NOW - YEAR,
            None,
            "this node's certificate is good from 2030-06-01 11:00:00 UTC on, and its clock says 2029-06-01 12:00:00: "
            "set it right",
        ),
        (
            NOW + YEAR,
            NOW + YEAR,
            "this node's certificate was good until 2030-08-30 12:00:00 UTC, and its clock says 2031-06-01 12:00:00: "
            f"{ADVICE}",
        ),
        (
            NOW + YEAR,
            None,
            "this node's certificate was good until 2030-08-30 12:00:00 UTC, and its clock says 2031-06-01 12:00:00: "
            f"if that is right, {ADVICE}",
        ),
    ],
)
def test_a_wrong_clock_is_distinguished_from_an_expired_certificate(
    now: datetime, theirs: datetime | None, said: str
) -> None:
    """`theirs` is the time of a manager's clock."""
    other = None if theirs is None else OtherClock("10.0.0.1:2377", theirs, time.monotonic())
    assert problem(MINE, now, other) == said


def test_a_manager_is_never_advised_to_leave() -> None:
    """If the last manager left, the swarm would be lost."""
    said = problem(MINE, NOW + YEAR, None, "the disk cannot be read")
    assert said.endswith(": this manager cannot sign another one (the disk cannot be read)")
