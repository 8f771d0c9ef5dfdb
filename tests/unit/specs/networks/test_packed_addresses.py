"""The fast address parser agrees with the standard library."""

import ipaddress

import pytest
from hypothesis import given
from hypothesis import strategies as st

from flota.specs.networks.mac_addresses import four_bytes, mac_of
from flota.specs.networks.packed_addresses import packed_address


@given(st.ip_addresses())
def test_packed_addresses_match_ipaddress(address):
    assert packed_address(str(address)) == address.packed
    assert packed_address(address.exploded.upper()) == address.packed
    assert four_bytes(str(address)) == four_bytes(address)


@given(st.text(alphabet="0123456789abcf.:/% x", max_size=24))
def test_invalid_addresses_are_refused(text):
    try:
        # An address with a zone ID is refused, because it has a meaning on one machine only.
        expected = ipaddress.ip_address("" if "%" in text else text).packed
    except ValueError:
        with pytest.raises(ValueError, match="is no IP address"):
            packed_address(text)
    else:
        assert packed_address(text) == expected


def test_macs_are_derived_from_addresses():
    assert mac_of("10.0.1.5/24") == "02:42:0a:00:01:05"
    assert mac_of("fd00::5") != mac_of("fd00::6")
    with pytest.raises(ValueError, match=r"'10\.0\.1' is no IP address"):
        mac_of("10.0.1/24")
