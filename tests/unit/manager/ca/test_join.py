"""How a joining node reads a manager's address and the CA's answer."""

import pytest

from flota.manager.ca import join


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
