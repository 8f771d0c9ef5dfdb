"""The order in which the password checker computes hashes, and its cache."""

import asyncio

from flota.reverse_proxy.password_checker import MAX_CLIENT_CHECKS, Checker


async def test_a_flooding_client_is_bounded_and_delays_another_by_one_hash():
    computed = []
    checker = Checker(2, lambda password, hashed: computed.append(password) or password == hashed)
    flood = [checker.verdict("web", "route", "a", b"right", b"%d" % number) for number in range(MAX_CLIENT_CHECKS + 1)]
    verdicts = await asyncio.gather(*flood, checker.verdict("web", "route", "b", b"right", b"right"))
    assert verdicts == [*[False] * MAX_CLIENT_CHECKS, None, True]
    assert computed[:2] == [b"0", b"right"]
    computed.clear()
    assert await checker.verdict("web", "route", "a", b"right", b"0") is False
    assert await checker.verdict("web", "route", "a", b"0", b"0") is True
    assert computed == [b"0"], "a failure is remembered, but only for the same hash"
