"""Which nodes the remedies name when several tasks have lost their volumes."""

from flota.manager.homes.placement import empty_starts, homes
from flota.specs.access.ownership import STACK
from tests.unit.manager.volumes.objects import NO_DB, NO_HOME, cases, changed, home, node, service, store_with, task

SPREAD = service("db", "v{{.Task.Slot}}", replicas=3)
APART = changed(SPREAD, spec__task__placement__max_replicas=1)
IN_STACK = {"spec__annotations__labels": {STACK: "shop"}}
GIB = {"description__resources__memory_bytes": 1 << 30}
RESERVING = {"spec__task__resources__reservations__memory_bytes": 1 << 30}


def lost(owner, name, slot=1):
    """A waiting task whose volume was on a removed node."""
    waiting = task("", of=owner, slot=slot, id=f"{owner.id}.{slot}")
    return owner, waiting, home("removed", name, writers=[owner.id])


def two_lost(owner):
    """The first member runs on a."""
    return task(of=owner), home(name="v1"), node("a", "v1"), *lost(owner, "v2", 2), *lost(owner, "v3", 3)


def one_each(first=None, second=None, **both):
    one, two = service("one", "v1", **both | (first or {})), service("two", "v2", **both | (second or {}))
    return *lost(one, "v1"), *lost(two, "v2")


def waiting_tasks(store):
    return sorted((one for one in store.tasks if not one.node_id), key=lambda one: one.id)


@cases(
    one_per_node=("bc", *two_lost(APART)),
    spread=("bc", *two_lost(SPREAD)),
    one_spare_node=("b-", *two_lost(APART), node("c", spec__reserved_for="other")),
    one_spare_node_may_be_shared=("ba", *two_lost(SPREAD), node("c", spec__reserved_for="other")),
    first_has_been_run=("c", *two_lost(APART), home("b", "v2"), node("b", "v2")),
    second_has_been_run=("b", *two_lost(APART), home("c", "v3"), node("c", "v3")),
    other_node_was_chosen=("b", *two_lost(APART), home("c", "v2"), node("c", "v2")),
    quorum=("ab", *one_each(spec__quorum="kv")),
    one_stack_and_image=("ab", *one_each(**IN_STACK)),
    other_image=("aa", *one_each({"spec__task__container__image": "other"}, **IN_STACK)),
    unrelated=("aa", *one_each()),
    avoided=("ab", *one_each({"where": "service.two==other-node"})),
    followed=("cc", *one_each({"where": "service.two==same-node"}, {"where": "node.id==c"})),
    capacity=(
        "ac",
        *one_each({"spec__task__container__image": "other"}, **IN_STACK, **RESERVING),
        node("a", **GIB),
        node("c", **GIB),
    ),
    full_node=(
        "b",
        *lost(service("one", "v1", **RESERVING), "v1"),
        task(of=service("web", **RESERVING)),
        node("a", **GIB),
        node("b", **GIB),
    ),
    only_a_full_node=(
        "a",
        *lost(service("one", "v1", **RESERVING), "v1"),
        task(of=service("web", **RESERVING)),
        node("a", **GIB),
    ),
    one_volume=(
        "cc",
        *lost(service("one", "v1"), "v1"),
        READER := service("web", "v1,ro", where="node.id==c"),
        task("", of=READER),
    ),
)
def test_the_remedies_of_waiting_tasks_fit_together(expected, given):
    store = store_with(NO_DB, NO_HOME, *given)
    commands = [wait.remedies[-1].command for one in waiting_tasks(store) for wait in homes.waits(one, store)]
    assert "".join(command.split()[-2] if command else "-" for command in commands) == expected


def test_the_members_that_are_planned_together_examine_an_unfit_node_once(monkeypatch):
    owner = service("db", "v{{.Task.Slot}}", replicas=10, where="node.id!=a", **RESERVING)
    members = (one for slot in range(1, 11) for one in lost(owner, f"v{slot}", slot))
    store = store_with(NO_HOME, *members, *(node(f"large{number}", **GIB) for number in range(10)))
    examined, why_excluded = [], empty_starts.why_excluded

    def examine(waiting, candidate, *arguments, **options):
        examined.append(candidate.id)
        return why_excluded(waiting, candidate, *arguments, **options)

    monkeypatch.setattr(empty_starts, "why_excluded", examine)
    assert homes.new_home_node("v10", store.tasks.get("db.10"), store).id == "large9"
    assert [examined.count(name) for name in "abc"] == [0, 1, 1]


def test_the_volumes_of_one_member_start_on_one_node():
    owner = service("db", "v{{.Task.Slot}}", "w{{.Task.Slot}}", replicas=2)
    objects = (one for slot in (1, 2) for name in "vw" for one in lost(owner, f"{name}{slot}", slot))
    store = store_with(NO_HOME, *objects)
    commands = [wait.remedies[-1].command for one in waiting_tasks(store) for wait in homes.waits(one, store)]
    assert [command.partition("--node ")[2] for command in commands] == ["a v1", "a w1", "b v2", "b w2"]


@cases(
    members=(["b", "c"], *two_lost(APART)),
    node_is_still_there=([None, "c"], *two_lost(APART), home("b", "v2")),
    no_members=([None, None], *one_each()),
)
def test_the_backups_of_members_are_restored_on_different_nodes(expected, given):
    store = store_with(NO_DB, NO_HOME, *given)
    nodes = (homes.node_for_restore(min(homes.local_volumes(one, store)), one, store) for one in waiting_tasks(store))
    assert [chosen and chosen.id for chosen in nodes] == expected
