"""The kernel's format for CPU masks."""

import pytest

from flota.overlay.wireguard.wireguard_go import cpu_mask


@pytest.mark.parametrize(
    ("processors", "written"),
    [(2, "00000003"), (32, "ffffffff"), (33, "00000001,ffffffff"), (96, "ffffffff,ffffffff,ffffffff")],
)
def test_a_cpu_mask_is_written_in_32_bit_words(processors: int, written: str) -> None:
    assert cpu_mask(processors) == written
