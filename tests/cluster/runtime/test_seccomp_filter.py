"""The seccomp filters that flota compiles, compared with those that crun compiles from the same profiles."""

import struct
from itertools import product

import pytest

from flota.worker.runtime.runtime import Runtime
from flota.worker.runtime.security import libseccomp
from tests.cluster.runtime.world import RuntimeHost

# AUDIT_ARCH_… of x86-64, i386, AArch64 and ARM.
ARCHITECTURES = 0xC000003E, 0x40000003, 0xC00000B7, 0x40000028
X32 = 0x40000000
CALLS = [*range(560), *range(X32, X32 + 560), *range(0xF0001, 0xF0007), 0xFFFFFFFF]
ARGUMENTS = [*range(45), *(1 << bit for bit in range(64)), 0x20008, 0xFFFFFFFF, 1 << 32 | 38]
LOAD, AND, JUMP, IF_EQUAL, IF_GREATER, IF_AT_LEAST, RETURN = 0x20, 0x54, 0x05, 0x15, 0x25, 0x35, 0x06


def run(program: list[tuple[int, ...]], architecture: int, call: int, argument: int) -> tuple[int, bool]:
    """Interpret classic BPF. Returns the verdict, and whether the program has read the argument."""
    data = {0: call, 4: architecture, 16: argument & 0xFFFFFFFF, 20: argument >> 32}
    position, value, reads_argument = 0, 0, False
    while True:
        code, if_true, if_false, constant = program[position]
        position += 1
        if code == IF_EQUAL:
            position += if_true if value == constant else if_false
        elif code in (IF_GREATER, IF_AT_LEAST):
            position += if_true if value >= constant + (code == IF_GREATER) else if_false
        elif code == LOAD:
            value, reads_argument = data[constant], reads_argument or constant >= 16
        elif code == AND:
            value &= constant
        elif code == JUMP:
            position += constant
        else:
            assert code == RETURN
            return constant, reads_argument


def verdicts(compiled: bytes) -> dict[tuple[int, int], list[int]]:
    program, found = list(struct.iter_unpack("HBBI", compiled)), {}
    for call in product(ARCHITECTURES, CALLS):
        verdict, reads_argument = run(program, *call, 0)
        found[call] = [run(program, *call, argument)[0] for argument in ARGUMENTS] if reads_argument else [verdict]
    return found


@pytest.mark.parametrize("capabilities", [[], ["CAP_SYS_ADMIN"]])
async def test_the_filter_decides_every_call_as_cruns_own(
    world: RuntimeHost, runtime: Runtime, monkeypatch: pytest.MonkeyPatch, capabilities: list[str]
) -> None:
    async def filter_of_a_new_container() -> bytes:
        container = world.container("true")
        container.task.spec.container.capability_add.extend(capabilities)
        await runtime.create(container)
        return (runtime._program.state_root / container.id / "seccomp.bpf").read_bytes()

    def missing_library(profile: object) -> bytes:
        raise OSError("no libseccomp")

    tree = await filter_of_a_new_container()
    runtime._maker.filters._known.clear()
    monkeypatch.setattr(libseccomp, "compile_profile", missing_library)
    linear = await filter_of_a_new_container()
    assert tree != linear
    assert verdicts(tree) == verdicts(linear)
