"""Which replicas share one directory of a volume, and which changes would split one."""

from flota.manager.homes.placement import shared_volumes
from tests.unit.manager.volumes.objects import (
    DB,
    DOWN,
    DRAINED,
    NFS,
    NO_HOME,
    PAUSED,
    Without,
    cases,
    changed,
    node,
    says,
    service,
    store_with,
    task,
    volume,
)

TWO, PINNED = service(replicas=2), service(replicas=2, where="node.id==a")
SHARING = changed(TWO, shared_volumes=["data"])
NEW = service("db", "new", replicas=2)
LIMIT = {"spec__task__placement__max_replicas": 1}
HAS_DATA, IS_NEW = "volume data, whose data is on a", "max_replicas_per_node: 1"


@cases(
    second_replica=(HAS_DATA, DB, TWO),
    autoscaling=(HAS_DATA, DB, changed(DB, spec__autoscale__max_replicas=3)),
    new_service=(IS_NEW, None, NEW),
    new_mount=(IS_NEW, TWO, NEW),
    name_of_the_service=("volume db-data", None, service("db", "{{.Service.Name}}-data", replicas=2)),
    made_writable=(HAS_DATA, service("db", "data,ro", replicas=2), TWO),
    no_longer_a_cache=(HAS_DATA, service("db", "data,on-loss=empty", replicas=2), TWO),
    limit_removed=(IS_NEW, changed(NEW, **LIMIT), NEW),
    limit_beside_data=("remove max_replicas_per_node", DB, changed(TWO, **LIMIT)),
    limit_beside_data_of_another=(HAS_DATA, changed(NEW, **LIMIT), changed(TWO, **LIMIT)),
    first_member_had_the_limit=("", changed(DB, **LIMIT), changed(TWO, **LIMIT)),
    affinity_without_a_directory=("", None, service("db", "new,affinity=node", replicas=2)),
    no_node_yet=(IS_NEW, None, service("db", "new", replicas=2, where="node.labels.db==yes")),
    other_replicas_without_a_node=(IS_NEW, None, NEW, service("web", "new", replicas=2, shared_volumes=["new"])),
    unchanged=("", TWO, TWO),
    scaled_down=("", service(replicas=3), TWO),
    deploy_undoes_a_scaling=("", changed(DB, scaled_from=2), TWO),
    scaled_back_by_hand=(HAS_DATA, changed(DB, scaled_from=2), changed(TWO, scaled_from=2)),
    shared_before=("", changed(DB, shared_volumes=["data"]), TWO),
    spread_before=("", DB, TWO, node("b", "data")),
    named_node=("", DB, PINNED),
    constraint_removed=("", PINNED, TWO),
    only_node=("", DB, TWO, Without(node("b")), Without(node("c"))),
    only_active_node=("", DB, TWO, node("b", **PAUSED), node("c", **DRAINED)),
    only_ready_node=("", DB, TWO, node("b", state=DOWN), node("c", state=DOWN)),
    affinity=("", DB, service("db", "data,affinity=node", replicas=2)),
    single_writer=("", None, NEW, service("cron", "new")),
    other_replicas_share_it=("", None, TWO, service("web", replicas=2, shared_volumes=["data"])),
    one_per_node=("", None, changed(NEW, **LIMIT)),
    one_per_slot=("", None, service("db", "v{{.Task.Slot}}", replicas=2)),
    named_by_node=("", None, service("db", "v{{.Node.ID}}", replicas=2)),
    cache=("", DB, service("db", "data,on-loss=empty", replicas=2)),
    readers=("", None, service("db", "new,ro", replicas=2)),
    global_service=("", None, service(replicas=None)),
    share=("", DB, TWO, node("a", volume(options=NFS))),
)
def test_a_change_that_newly_splits_a_volume_is_refused(expected, given):
    before, after, *others = given
    assert says(shared_volumes.refusal(before, after, store_with(after, *others)), expected)


@cases(
    second_replica=(["data"], DB, TWO),
    new_volume=(["new"], None, NEW),
    spread=([], DB, TWO, node("b", "data")),
    one_per_node=([], None, changed(NEW, **LIMIT)),
    one_replica_again=(["data"], SHARING, changed(DB, shared_volumes=["data"])),
    may_be_rolled_back=(["data", "new"], SHARING, changed(NEW, shared_volumes=["data"])),
    mounted_long_ago=([], NEW, changed(NEW, shared_volumes=["data"])),
)
def test_a_change_records_the_volumes_that_replicas_share(expected, given):
    before, after, *others = given
    assert shared_volumes.after_change(before, after, store_with(*others)) == expected


SECOND = task("a", of=TWO, id="second", slot=2)
EMPTY = volume(is_empty=True)


@cases(
    together=(["data"], TWO, SECOND),
    spread=([], TWO, task("b", of=TWO)),
    spread_by_an_earlier_leader=([], SHARING, task("b", of=TWO)),
    member_without_a_node=([], TWO, task("", of=TWO)),
    members_on_one_node_for_now=([], TWO, SECOND, node("b", "data")),
    empty_and_away_for_now=([], TWO, SECOND, node("a", EMPTY), node("b", EMPTY)),
    empty_and_never_apart=(["data"], TWO, SECOND, node("a", EMPTY)),
    only_their_node_has_files=(["data"], TWO, SECOND, node("b", EMPTY)),
    gathered_by_a_constraint=(["data"], PINNED, SECOND, node("b", "data")),
    one_per_node=([], changed(TWO, **LIMIT)),
)
def test_the_nodes_of_running_replicas_show_what_they_share(expected, given):
    assert shared_volumes.observed(given[0], store_with(NO_HOME, task("a", of=TWO), *given)) == expected
