"""Any two kinds of storage keep the three promises of promises.py. `make soak SEEDS=20000` checks 2,000 seeds."""

import pytest

from flota.manager.homes.placement import bind_homes
from flota.manager.volumes.copies import promotion
from flota.manager.volumes.copies.loop import Copies
from flota.manager.volumes.moves import reunions
from flota.worker.tasks.tasks import Tasks
from tests.examples import soak
from tests.simulation.orchestration.rules import BrokenRule
from tests.simulation.orchestration.seeds import EXPLORED
from tests.simulation.pairs.histories import CHANGES, KINDS, PAIRS, generate, parse
from tests.simulation.pairs.player import play
from tests.simulation.pairs.promises import DOWN, LOST_DATA, TWO_WRITERS

pytestmark = pytest.mark.slow

IN_CI = 40
HISTORIES = [
    "db copied+bind 1 unasked; power db 45 +0",
    "db copied+implicit 1; app reads+device 1; cut db 45 +0",
    "db copied+share 1; app reads+shared-bind 1; cut db 45 +0",
    "db copied+cache 1; app reads+cache 3; cut db 45 +0",
    "db copied+cache 1; app reads+slots 3; power db 45 +0",
    "db copied+cache 1; app reads+copied 1; power db 45 +0",
    "db mirrored+share 1; app reads+bind 1; power db 45 +25; promote db 0 +0",
]


@pytest.mark.parametrize("seed", [*range(IN_CI), *soak(range(IN_CI, EXPLORED))])
def test_seed(seed):
    play(generate(seed))


@pytest.mark.parametrize("history", HISTORIES)
def test_history(history):
    assert play(history).programs


def test_the_seeds_have_every_pair_and_those_of_ci_every_kind():
    pairs = [parse(generate(seed))[0][0].kinds for seed in range(2 * len(PAIRS))]
    assert {frozenset(pair) for pair in pairs} == {frozenset((one, other)) for one in KINDS for other in KINDS}
    assert {kind for pair in pairs[:IN_CI] for kind in pair} == set(KINDS)


def test_flota_accepts_each_kind_of_change():
    steps = "; ".join(f"{verb} db 1 +8" for verb in CHANGES if verb != "promote")
    promises = play(f"db plain+implicit 1; {steps}")
    assert [line for line in promises.timeline if "refused" in line] == []
    assert len(promises.programs) >= 7


def machines_of(name, promises):
    return [one.machine for one in promises.programs if one.task.service_annotations.name == f"shop_{name}"]


def test_a_database_fails_over_without_its_reader_and_returns_to_the_readers_bind_mount():
    promises = play("db copied+cache 1; app reads+bind 1; power db 45 +0")
    first, second, third = machines_of("db", promises)
    assert first is third is not second


def test_a_database_returns_to_a_flapping_node_only_once_it_is_stable():
    promises = play("db copied+cache 1; app reads+bind 1; power db 45 +70; power db 45 +70; power app 45 +0")
    first, *_ = machines = machines_of("db", promises)
    assert [one is first for one in machines] == [True, False, True, False, True]


@pytest.mark.parametrize("kind", ["plain", "implicit", "shared-bind"])
def test_a_database_stays_where_it_is_if_its_reader_can_follow(kind):
    promises = play(f"db copied+cache 1; app reads+{kind} 1; power db 45 +0")
    first, second = machines_of("db", promises)
    assert machines_of("app", promises)[-1] is second is not first


def test_a_reader_that_waits_for_its_node_does_not_hold_up_the_databases_drain():
    promises = play("db copied+cache 1; app reads+bind 1; power db 90 +30; drain db 40 +0")
    assert len(set(machines_of("db", promises)[:3])) == 3


async def _every_holder_fits(self, homes):
    return {}


_NO_REUNION = reunions, "target_of", lambda group, tables: None
# Name → the first seed to try, the broken promise, and the patches.
BUGS = {
    # The rules of release 0.11.0.
    "StrandsAFailover": (50, f"db {DOWN}", [(Copies, "unfit_holders", _every_holder_fits), _NO_REUNION]),
    "LeavesAReaderBehind": (23, f"app {DOWN}", [_NO_REUNION]),
    "LetsAReaderStayOnAFormerHome": (5, LOST_DATA, [(promotion, "replace_left_readers", lambda tx, **_: None)]),
    "TakesEveryPathForShared": (11, LOST_DATA, [(bind_homes, "left_behind", lambda *_: [])]),
    "StartsBesideAStoppingWriter": (23, TWO_WRITERS, [(Tasks, "_stopping_writer", lambda self, task: None)]),
}


def broken_promise(seed):
    try:
        play(generate(seed))
    except BrokenRule as error:
        return str(error).partition("\n")[0]
    return ""


@pytest.mark.parametrize("bug", BUGS)
def test_a_seed_finds_the_bug(bug, monkeypatch):
    first, promise, replacements = BUGS[bug]
    for where, name, other in replacements:
        monkeypatch.setattr(where, name, other)
    found = next((seed for seed in range(first, first + 80) if promise in broken_promise(seed)), None)
    assert found is not None, f"no seed showed {bug}"
    print(f"seed {found} shows {bug}")
