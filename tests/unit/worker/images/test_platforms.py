"""Choosing the image for a machine from an index, and parsing `--platform`."""

import pytest

from flota.rpc.errors import InvalidArgument
from flota.worker.images.archives.archives import choose
from flota.worker.images.errors import WrongPlatform
from flota.worker.images.platforms import MachinePlatform, amd64_level

AMD = MachinePlatform("linux", "amd64")
AMD_V3 = MachinePlatform("linux", "amd64", cpu_level=3)
ARM = MachinePlatform("linux", "arm64", "v8")


def chosen(machine: MachinePlatform, *offered: str) -> str:
    descriptors = []
    for text in offered:
        architecture, _, variant = text.partition("/")
        descriptors.append({"digest": text, "platform": {"os": "linux", "architecture": architecture}})
        if variant:
            descriptors[-1]["platform"] |= {"variant": variant}  # type: ignore[operator]
    return str(choose(descriptors, machine, "x")["digest"])


@pytest.mark.parametrize(
    ("machine", "offered", "expected"),
    [
        (AMD, ("386", "amd64", "arm64"), "amd64"), (AMD, ("arm/v7", "386"), "386"),
        (AMD_V3, ("386", "amd64/v3"), "amd64/v3"), (AMD_V3, ("amd64/v3", "amd64/v2"), "amd64/v2"),
        (AMD_V3, ("amd64/v2", "amd64"), "amd64"), (AMD_V3, ("amd64/v4", "386"), "386"),
        (ARM, ("arm/v5", "arm/v7", "amd64"), "arm/v7"), (ARM, ("arm/v7", "arm64/v8"), "arm64/v8"),
        (ARM, ("arm/v7", "arm64"), "arm64"), (MachinePlatform("linux", "arm", "v6"), ("arm/v7", "arm/v5"), "arm/v5"),
    ],
)  # fmt: skip
def test_the_best_platform_that_the_machine_can_run_is_chosen(
    machine: MachinePlatform, offered: tuple[str, ...], expected: str
) -> None:
    assert chosen(machine, *offered) == expected


def test_a_level_of_amd64_needs_all_of_its_instructions() -> None:
    v2 = {"cx16", "lahf_lm", "popcnt", "pni", "sse4_1", "sse4_2", "ssse3"}
    v3 = {"avx", "avx2", "bmi1", "bmi2", "f16c", "fma", "abm", "movbe", "xsave"}
    assert [amd64_level(flags) for flags in (v2 - {"popcnt"} | v3, v2 | {"avx"}, v2 | v3)] == [1, 2, 3]
    with pytest.raises(WrongPlatform, match="but for linux/amd64/v4"):
        chosen(AMD_V3, "amd64/v4")


def test_platform_strings_are_parsed_and_normalized() -> None:
    assert MachinePlatform.parse("linux/arm64") == MachinePlatform("linux", "arm64", "v8")
    assert MachinePlatform.parse("Linux/aarch64") == ARM
    assert MachinePlatform.parse("linux/arm/v6") == MachinePlatform("linux", "arm", "v6")
    assert MachinePlatform.parse("linux") == MachinePlatform.here()
    for text in ("linux/", "linux/a/b/c", "a b"):
        with pytest.raises(InvalidArgument, match="OS"):
            MachinePlatform.parse(text)
    assert AMD.runs("linux", "386")
    assert AMD.runs("", "")
    assert not AMD.runs("linux", "arm64")
