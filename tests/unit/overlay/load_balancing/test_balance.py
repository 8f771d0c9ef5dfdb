"""What stands behind virtual addresses, which changes of it cannot wait, and what the kernel is told of long rows."""

from random import Random

import pytest

from flota.overlay.load_balancing.rules import Balance, Command, Do, Rows, change, loaded, only_grows, without


@pytest.mark.parametrize(
    ("old", "new", "grows"),
    [
        ({"10.0.0.2": ("a", "b")}, {"10.0.0.2": ("a", "b", "c")}, True),
        ({"10.0.0.2": ("a",), "10.0.0.3": ()}, {"10.0.0.2": ("a", "b"), "10.0.0.3": ()}, True),
        # Somebody is sent to a task that is gone.
        ({"10.0.0.2": ("a", "b")}, {"10.0.0.2": ("b", "c")}, False),
        ({"10.0.0.2": ("a",)}, {"10.0.0.2": ()}, False),
        # Somebody is refused.
        ({"10.0.0.2": ()}, {"10.0.0.2": ("a",)}, False),
        ({"10.0.0.2": ("a",), "10.0.0.3": ()}, {"10.0.0.2": ("a", "b"), "10.0.0.3": ("c",)}, False),
        ({}, {"10.0.0.2": ("a",)}, False),
        ({"10.0.0.2": ("a",)}, {}, False),
    ],
)
def test_only_more_tasks_to_share_the_work_can_wait(old: Balance, new: Balance, grows: bool) -> None:
    assert only_grows(old, new) is grows


@pytest.mark.parametrize(
    ("old", "wanted", "rest"),
    [
        # Who comes has to be reachable first; who goes can go at once.
        ({"10.0.0.2": ("a", "b")}, {"10.0.0.2": ("b", "c")}, {"10.0.0.2": ("b",)}),
        ({"10.0.0.2": ("a",)}, {"10.0.0.2": ()}, {"10.0.0.2": ()}),
        ({"10.0.0.2": ("a",)}, {}, {"10.0.0.2": ()}),
        ({"10.0.0.2": ()}, {"10.0.0.2": ("a",)}, None),
        # One takes another's place: nobody is refused meanwhile.
        ({"10.0.0.2": ("a",)}, {"10.0.0.2": ("b",)}, None),
    ],
)
def test_who_is_withdrawn_waits_for_nobody_but_a_successor(old: Balance, wanted: Balance, rest: Balance | None) -> None:
    assert without(old, wanted) == rest


VIRTUAL = "10.0.0.2"
TASKS = [f"10.0.1.{number}" for number in range(1, 200)]


class Kernel:
    """What becomes of one virtual address's rule and map by the commands that it is sent."""

    def __init__(self) -> None:
        self.is_there = False
        self.map: dict[int, str] | None = None
        self.turn: list[str] = []
        # Of how many places the rule that uses the map knows.
        self.length = 0

    def take(self, commands: list[Command]) -> int:
        """Carry them out; how many elements of the map they name."""
        named = 0
        for do, _, tasks, length in commands:
            match do:
                case Do.ADD | Do.REMOVE:
                    assert self.is_there is (do is Do.REMOVE)
                    self.is_there, self.turn, self.length = not self.is_there, [], 0
                case Do.SET_RULE:
                    self.turn, self.length = [tasks[place] for place in range(len(tasks))], 0
                case Do.SET_RULE_FOR_ROW:
                    self.turn, self.length = [], length
                case Do.ADD_ROW:
                    assert self.map is None
                    self.map = {}
                case Do.CLEAR_ROW:
                    self.map = {}
                case Do.REMOVE_ROW:
                    assert not self.length, "a map that a rule uses cannot go"
                    self.map = None
                case Do.FILL_PLACES | Do.CLEAR_PLACES:
                    assert self.map is not None
                    assert {place in self.map for place in tasks} == {do is Do.CLEAR_PLACES}
                    rest = {place: one for place, one in self.map.items() if place not in tasks}
                    self.map = rest if do is Do.CLEAR_PLACES else self.map | tasks
                    named += len(tasks)
        return named

    def turns(self) -> list[str]:
        """Who gets connections, one after the other."""
        return self.turn or [(self.map or {})[place] for place in range(self.length)]


@pytest.mark.parametrize("seed", range(20))
def test_whatever_comes_and_goes_each_task_has_its_turn_once(seed: int) -> None:
    random, kernel = Random(seed), Kernel()
    old: Balance = {}
    rows: Rows = {}
    for step in range(60):
        some = random.sample(TASKS, random.choice((0, 1, 2, 49, 50, 51, 150, 199)))
        few = (*old.get(VIRTUAL, ()), *some[:1])[random.randrange(3) :]
        new = {VIRTUAL: tuple(sorted(set(random.choice((some, few)))))} if random.random() < 0.95 else {}
        if step and random.random() < 0.1:
            # Another process goes on with what the kernel has.
            names = "chain vip_10.0.0.2 {\n" * (VIRTUAL in old) + "map row_10.0.0.2 {\n" * (kernel.map is not None)
            old, rows = loaded(names)
        commands, rows = change(old, new, rows, random)
        kernel.take(commands)
        assert sorted(kernel.turns()) == sorted(new.get(VIRTUAL, ()))
        assert (kernel.map is not None) is (VIRTUAL in rows)
        old = new


def test_of_a_long_row_only_what_changes_is_told() -> None:
    kernel, random = Kernel(), Random(1)
    everybody = {VIRTUAL: tuple(TASKS)}
    commands, rows = change({}, everybody, {}, random)
    assert kernel.take(commands) == len(TASKS)
    commands, rows = change(everybody, {VIRTUAL: tuple(TASKS[:90] + TASKS[91:])}, rows, random)
    assert kernel.take(commands) <= 8
    assert sorted(kernel.turns()) == sorted(TASKS[:90] + TASKS[91:])
