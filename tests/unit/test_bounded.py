"""The `bounded` decorator enforces the memory and CPU limits that other tests rely on."""

import pytest

from tests.bounded import bounded


@bounded(mebibytes=16, seconds=1)
def within() -> None:
    assert len(bytearray(8 << 20)) == 8 << 20


@bounded(mebibytes=16)
def too_large() -> None:
    bytearray(32 << 20)


@bounded(mebibytes=16, seconds=1)
def too_long() -> None:
    while True:
        pass


@bounded(mebibytes=16)
async def wrong(number: int) -> None:
    assert number == 1


@pytest.mark.slow
def test_bounded_passes_within_the_limits_and_fails_beyond_them() -> None:
    within()
    wrong(number=1)
    for beyond, why in ((too_large, "MemoryError"), (too_long, "more than 1 s of processor time")):
        with pytest.raises(AssertionError, match=why):
            beyond()
    with pytest.raises(AssertionError, match="assert number == 1"):
        wrong(number=2)
