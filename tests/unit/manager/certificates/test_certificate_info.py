"""A user-supplied certificate is validated before nodes receive it."""

import pytest

from flota.manager.certificates.certificate_info import read
from flota.rpc.errors import InvalidArgument
from tests.certificates import certificate_for


def test_a_mismatched_or_missing_private_key_is_refused() -> None:
    one, other = certificate_for("a.example.com"), certificate_for("a.example.com")
    read(one)
    begin = b"-----BEGIN PRIVATE"
    mixed = one[: one.index(begin)] + other[other.index(begin) :]
    with pytest.raises(InvalidArgument, match="private key is not the certificate's"):
        read(mixed)
    with pytest.raises(InvalidArgument, match="private key is missing"):
        read(one[: one.index(begin)])
