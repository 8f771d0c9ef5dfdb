"""The backends of virtual IPs: which changes are urgent, and incremental updates of large backend maps."""

from collections import Counter
from random import Random

import pytest

from flota.overlay.desired.virtual_addresses import Balance, Command, Do, Rows, change, loaded, only_grows, without


@pytest.mark.parametrize(
    ("old", "new", "grows"),
    [
        ({"10.0.0.2": ("a", "b")}, {"10.0.0.2": ("a", "b", "c")}, True),
        ({"10.0.0.2": ("a",), "10.0.0.3": ()}, {"10.0.0.2": ("a", "b"), "10.0.0.3": ()}, True),
        # Connections would go to a removed task.
        ({"10.0.0.2": ("a", "b")}, {"10.0.0.2": ("b", "c")}, False),
        ({"10.0.0.2": ("a",)}, {"10.0.0.2": ()}, False),
        # Connections would be refused.
        ({"10.0.0.2": ()}, {"10.0.0.2": ("a",)}, False),
        ({"10.0.0.2": ("a",), "10.0.0.3": ()}, {"10.0.0.2": ("a", "b"), "10.0.0.3": ("c",)}, False),
        ({}, {"10.0.0.2": ("a",)}, False),
        ({"10.0.0.2": ("a",)}, {}, False),
    ],
)
def test_only_adding_backends_can_be_deferred(old: Balance, new: Balance, grows: bool) -> None:
    assert only_grows(old, new) is grows


@pytest.mark.parametrize(
    ("old", "wanted", "rest"),
    [
        # A new backend must become reachable first. A removed backend can be dropped immediately.
        ({"10.0.0.2": ("a", "b")}, {"10.0.0.2": ("b", "c")}, {"10.0.0.2": ("b",)}),
        ({"10.0.0.2": ("a",)}, {"10.0.0.2": ()}, {"10.0.0.2": ()}),
        ({"10.0.0.2": ("a",)}, {}, {"10.0.0.2": ()}),
        ({"10.0.0.2": ()}, {"10.0.0.2": ("a",)}, None),
        # The only backend is replaced: it stays for now, so that no connection is refused.
        ({"10.0.0.2": ("a",)}, {"10.0.0.2": ("b",)}, None),
    ],
)
def test_a_withdrawn_backend_is_dropped_at_once_unless_its_replacement_is_pending(
    old: Balance, wanted: Balance, rest: Balance | None
) -> None:
    assert without(old, wanted) == rest


VIRTUAL = "10.0.0.2"
TASKS = [f"10.0.1.{number}" for number in range(1, 200)]


class Kernel:
    """A model of the kernel's rule and map for one virtual IP."""

    def __init__(self) -> None:
        self.is_there = False
        self.map: dict[int, str] | None = None
        self.turn: list[str] = []
        # The number of map entries that the rule selects from.
        self.length = 0

    def take(self, commands: list[Command]) -> int:
        """Apply the commands, and return the number of map elements that they mention."""
        named = 0
        for do, _, tasks, length in commands:
            match do:
                case Do.ADD | Do.REMOVE:
                    assert self.is_there is (do is Do.REMOVE)
                    self.is_there, self.turn, self.length = not self.is_there, [], 0
                case Do.CLEAR_RULES:
                    self.turn, self.length = [], 0
                case Do.ADD_RULE:
                    [(turn, task)] = tasks.items()
                    assert not self.length
                    assert 0 <= turn < length == len(self.turn) + 1
                    self.turn.insert(turn, task)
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
        """Return the backends in round-robin order."""
        return self.turn or [(self.map or {})[place] for place in range(self.length)]


@pytest.mark.parametrize("seed", range(20))
def test_after_any_change_each_task_is_in_the_rotation_exactly_once(seed: int) -> None:
    random, kernel = Random(seed), Kernel()
    old: Balance = {}
    rows: Rows = {}
    for step in range(60):
        some = random.sample(TASKS, random.choice((0, 1, 2, 3, 9, 10, 11, 150, 199)))
        few = (*old.get(VIRTUAL, ()), *some[:1])[random.randrange(3) :]
        new = {VIRTUAL: tuple(sorted(set(random.choice((some, few)))))} if random.random() < 0.95 else {}
        if step and random.random() < 0.1:
            # Simulate a new process that takes over the kernel's state.
            names = "chain vip_10.0.0.2 {\n" * (VIRTUAL in old) + "map row_10.0.0.2 {\n" * (kernel.map is not None)
            old, rows = loaded(names)
        commands, rows = change(old, new, rows, random)
        kernel.take(commands)
        assert sorted(kernel.turns()) == sorted(new.get(VIRTUAL, ()))
        assert (kernel.map is not None) is (VIRTUAL in rows)
        old = new


def test_a_large_backend_map_is_updated_incrementally() -> None:
    kernel, random = Kernel(), Random(1)
    everybody = {VIRTUAL: tuple(TASKS)}
    commands, rows = change({}, everybody, {}, random)
    assert kernel.take(commands) == len(TASKS)
    commands, rows = change(everybody, {VIRTUAL: tuple(TASKS[:90] + TASKS[91:])}, rows, random)
    assert kernel.take(commands) <= 8
    assert sorted(kernel.turns()) == sorted(TASKS[:90] + TASKS[91:])


def test_a_new_backend_costs_one_rule_and_a_removed_one_reloads_the_rest() -> None:
    two, three = {VIRTUAL: tuple(TASKS[:2])}, {VIRTUAL: tuple(TASKS[:3])}
    assert [command.do for command in change(two, three, {}, Random(1))[0]] == [Do.ADD_RULE]
    assert [command.do for command in change(three, two, {}, Random(1))[0]] == [Do.CLEAR_RULES, *[Do.ADD_RULE] * 2]


def test_a_removed_backend_loses_its_rule_while_two_peers_have_one_address() -> None:
    commands, _ = change({VIRTUAL: ("a", "b")}, {VIRTUAL: ("a", "a")}, {}, Random(1))
    assert commands[0].do is Do.CLEAR_RULES


def test_the_first_connections_of_many_clients_are_spread_over_all_backends() -> None:
    random, first = Random(1), Counter()
    for _ in range(1000):
        kernel = Kernel()
        kernel.take(change({}, {VIRTUAL: tuple(TASKS[:5])}, {}, random)[0])
        first[kernel.turns()[0]] += 1
    assert all(150 < first[task] < 250 for task in TASKS[:5])
