"""A deploy changes only what a file has named."""

import copy

import pytest

from flota.specs.access.ownership import SHARED
from flota.stacks.changes import deploy_changes
from flota.stacks.difference import Baseline
from flota.stacks.model import Stack, StackState
from flota.stacks.plan import Step, plan
from flota.stacks.records import next_revision, pack, stack_of, unpack
from flota.stacks.unnamed import entries_of
from flota.v1.stack_pb2 import StoredRevision
from tests.unit.stacks.helpers import stack
from tests.unit.stacks.plans import state_after


def file(*, deploy="", port="", volume="", own="", target="/data", published=80, volumes="", ports="") -> Stack:
    return stack(f"""
services:
  db:
    image: x
    deploy: {{{deploy}}}
    ports: [{{target: 80, published: {published}, {port}}}, {ports}]
    volumes: [{{type: volume, source: data, target: {target}, volume: {{x-flota: {{{volume}}}}}}}, {volumes}]
    x-flota: {{{own}}}
volumes: {{data: , more: }}
""")


def revision(deployed: Stack, number: int = 1, outcome: str = "") -> StoredRevision:
    content = next(one.revision for one in deploy_changes(plan(deployed, StackState()), deployed) if one.revision)
    return StoredRevision(number=number, content=content, outcome=outcome)


def step(new: Stack, live: Stack, *revisions: StoredRevision, **options) -> Step:
    """Plan `new` for a service that changes by hand have made `live`. By default, no file has named anything."""
    made = plan(new, state_after(live), revisions=revisions or [revision(file())], **options)
    return next(one for one in made.steps if one.kind == "service")


BACKUPS = {"own": "backups: [{to: nas, schedule: '@daily'}]"}
COPIES = {"volume": "copies: 2, every: 5s, on_loss: copy"}
ALLOW = {"port": "x-allow: [10.0.0.0/8]"}
# An entry, another value of it, and its words in the plan.
PROTECTIONS = [
    (BACKUPS, {"own": "backups: [{to: nas, schedule: '@hourly'}]"}, "backups of volume s_data to nas"),
    (COPIES, {"volume": "copies: 3, every: 9s, on_loss: wait"}, "copies of volume s_data"),
    (ALLOW, {"port": "x-allow: [10.1.0.0/16]"}, "allow of port 80:80/tcp"),
    ({"own": "allow_from: [db]"}, {"own": "allow_from: ['db:80']"}, "allow_from"),
    ({"own": "lost_after: never"}, {"own": "lost_after: 1m"}, "lost_after"),
    ({"deploy": f"labels: {{{SHARED}: blog}}"}, {"deploy": f"labels: {{{SHARED}: 'blog,wiki'}}"}, "sharing with blog"),
]
ENTRIES = [*PROTECTIONS, ({"deploy": "replicas: 3"}, {"deploy": "replicas: 1"}, "3 replicas")]


@pytest.mark.parametrize(("entry", "other", "words"), ENTRIES)
def test_an_entry_stays_until_a_file_names_it(entry, other, words):
    live = file(**entry)
    kept = step(file(), live)
    assert (kept.action, words in kept.note) == ("same", True)
    assert not entries_of(kept.declared)

    for new, last in ((file(**other), file()), (file(), file(**entry)), (file(), file(**other))):
        changed = step(new, live, revision(last))
        assert (changed.action, changed.spec, changed.note) == ("change", changed.declared, "")


@pytest.mark.parametrize(("entry", "other", "words"), PROTECTIONS)
@pytest.mark.parametrize("restores", [False, True])
def test_a_protection_is_no_drift(entry, other, words, restores):
    since = Baseline({"s_db": file().services[0]}, undoes_drift=True, restores=restores)
    kept = step(file(), file(**entry), since=since)
    assert (kept.action, kept.untouched, words in kept.note) == ("same", restores, True)
    assert not kept.fields


def test_scaling_is_drift_but_outlasts_a_first_commit():
    live, last = file(deploy="replicas: 3"), {"s_db": file().services[0]}
    for since in (Baseline(last, undoes_drift=True), Baseline(last, restores=True)):
        assert step(file(), live, since=since).spec.replicated.replicas == 1
    assert step(file(), live, since=Baseline({})).action == "same"


def test_a_scale_to_zero_and_other_settings_do_not_stay():
    changed = step(file(), file(deploy="replicas: 0", own="wait_for_ports: none"))
    assert (changed.action, changed.spec) == ("change", changed.declared)


def test_each_plan_and_port_is_an_entry_of_its_own():
    last = file(own="backups: [{to: s3}]")
    live = file(own="backups: [{to: nas}, {to: s3}]", ports="8080:80", **ALLOW)
    assert step(file(own="backups: [{to: s3}]", ports="8080:80"), live, revision(last)).action == "same"
    moved = step(file(own="backups: [{to: b2}]"), live, revision(last))
    assert [backup.to for backup in moved.spec.backups] == ["b2", "nas"]


def test_a_protection_follows_its_volume_and_its_port():
    live = file(**BACKUPS, **COPIES, **ALLOW)
    spec = step(file(target="/db", published=81, volumes="more:/data"), live).spec
    copies = {mount.target: mount.volume_copies for mount in spec.task.container.mounts}
    assert (copies, spec.backups[0].path) == ({"/db": 2, "/data": 0}, "/db")
    assert spec.endpoint.ports[0].allow == ["10.0.0.0/8"]


def allowed(spec) -> dict[int, list[str]]:
    return {port.published_port: list(port.allow) for port in spec.endpoint.ports if port.allow}


def services(text: str) -> Stack:
    return stack(f"services: {{{text}}}\nvolumes: {{data: }}")


@pytest.mark.parametrize(
    ("ports", "restricted"),
    [("81:81, 443:443", [81]), ("81:81, 444:443", [81]), ("81:80, 82:82", [81]), ("444:443", []), ("81:81/udp", [])],
)
@pytest.mark.parametrize("goes_back", [False, True])
def test_a_port_stays_restricted_if_both_its_numbers_change(ports, restricted, goes_back):
    new = services(f"db: {{image: x, ports: {ports.split(', ')}}}")
    new = stack_of("s", unpack(revision(new).content)) if goes_back else new
    live = file(**ALLOW, ports="'443:443'")
    assert allowed(step(new, live).spec) == {number: ["10.0.0.0/8"] for number in restricted}
    assert not allowed(step(new, live, revision(live)).spec)


@pytest.mark.parametrize(
    ("added", "restricted", "backups"),
    [
        ("image: 'x:2', ports: ['81:81']", [81], 0),
        ("image: y, ports: ['81:80'], volumes: ['data:/db']", [81], 1),
        ("image: y, ports: ['80:81']", [80], 0),
        ("image: y, ports: ['81:80']", [], 0),
    ],
)
@pytest.mark.parametrize("goes_back", [False, True])
def test_a_protection_passes_from_a_pruned_service_to_its_successor(added, restricted, backups, goes_back):
    new, live = services(f"pg: {{{added}}}"), file(**ALLOW, **BACKUPS, deploy=f"labels: {{{SHARED}: blog}}")
    new = stack_of("s", unpack(revision(new).content)) if goes_back else new
    kept = step(new, live, prune=True)
    assert (list(allowed(kept.spec)), len(kept.spec.backups)) == (restricted, backups)
    assert ("allow of port" in kept.note, SHARED in kept.spec.annotations.labels) == (bool(restricted), False)
    for ended in (step(new, live, revision(live), prune=True), step(new, live)):
        assert ended.spec == ended.declared


def test_a_port_that_moves_to_another_service_stays_restricted():
    new = services("admin: {image: y, ports: ['80:81', '82:80']}, db: {image: x}")
    assert list(allowed(step(new, file(**ALLOW)).spec)) == [80]


def test_a_protection_ends_with_its_volume_and_its_port():
    changed = step(stack("services: {db: {image: x}}"), file(**BACKUPS, **COPIES, **ALLOW))
    assert changed.spec == changed.declared
    assert not step(file(volume="on_loss: empty"), file(**COPIES)).spec.task.container.mounts[0].volume_copies


def test_after_a_failed_deploy_the_one_before_counts_too():
    live, first = file(**BACKUPS), revision(file(**BACKUPS))
    assert not step(file(), live, first, revision(file(), 2, "it failed")).spec.backups
    assert step(file(), live, first, revision(file(), 2)).spec.backups


def test_a_revision_of_release_0_10_0_has_named_any_number_of_replicas_but_one():
    for replicas, wanted in ((1, 3), (2, 1)):
        content = unpack(revision(file(deploy=f"replicas: {replicas}")).content)
        content.ClearField("single_replicas")
        stored = StoredRevision(content=pack(content))
        assert step(file(), file(deploy="replicas: 3"), stored).spec.replicated.replicas == wanted


def test_naming_the_one_replica_is_recorded_without_a_new_revision():
    same = next_revision(revision(file(deploy="replicas: 1")).content, [revision(file())], "", 0)
    assert (same.number, unpack(same.content).single_replicas) == (1, ["s_db"])


def test_a_rollback_keeps_what_its_revision_allows():
    def back_to(earlier: Stack, live: Stack):
        return step(stack_of("s", unpack(revision(earlier).content)), live).spec

    assert back_to(file(), file(deploy="replicas: 3")).replicated.replicas == 3
    assert back_to(file(deploy="replicas: 1"), file(deploy="replicas: 3")).replicated.replicas == 1
    # Copies need a single writer.
    spec = back_to(file(deploy="replicas: 2"), file(**COPIES, own="lost_after: never"))
    assert entries_of(spec) == {"replicas", "lost_after"}


def test_backup_commands_do_not_stay_if_they_are_not_trusted():
    state = state_after(file(own="backups: [{to: nas, before: id}]"))
    untrusted = copy.copy(state)
    untrusted.untrusted_commands = {"s_db"}
    for seen, command in ((state, "id"), (untrusted, "")):
        (backup,) = plan(file(), seen).steps[-1].spec.backups
        assert (backup.to, backup.before) == ("nas", command)
