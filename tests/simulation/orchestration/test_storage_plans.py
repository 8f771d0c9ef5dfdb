"""Storage that is planned for a stack: bind mounts, volumes that need one node, and replicas that would split one."""

import asyncio
import copy

import pytest

from flota.cli.service.flags import changed_spec
from flota.manager.access.owners import caller_of
from flota.manager.controllers.stacks.findings import of_deploy
from flota.manager.controllers.stacks.planning import make_plan
from flota.manager.operations.services.services import update_service
from flota.manager.operations.swarm import git_sync
from flota.manager.recovery.state import prepare_state
from flota.manager.volumes.tracking import bind_tracker
from flota.rpc.errors import FailedPrecondition
from flota.specs.networks.shared_mode import LABEL
from flota.v1.objects_pb2 import Service
from flota.v1.recovery_pb2 import Recovery
from flota.v1.stack_pb2 import DeployInput
from flota.v1.store_pb2 import Object, StoreSnapshot
from flota.v1.types_pb2 import NodeAvailability
from flota.v1.users_pb2 import Owner, User, UserRole
from tests.simulation.orchestration.homes import DRAIN
from tests.simulation.orchestration.scheduled import change_cluster
from tests.simulation.orchestration.storage_plans import deploy, file, problems, report, swarm
from tests.simulation.scenes import on_virtual_time
from tests.unit.manager.problems.support import found

pytestmark = pytest.mark.slow

ACTIVE = NodeAvailability.NODE_AVAILABILITY_ACTIVE
CREATED = "{type: bind, source: /srv/db, target: /db, bind: {create_host_path: true}}"


def nodes(world, *names):
    return [task.node_id for task in world.running() if task.service_annotations.name.removeprefix("shop_") in names]


def hostname(world, node_id):
    return world.store.nodes.get(node_id).description.hostname


async def database(world, mount=CREATED):
    """Deploy a database, and make its node the busiest."""
    await deploy(world, db=f"volumes: [{mount}]")
    (home,) = nodes(world, "db")
    await world.add(f'replicated {{ replicas: 4 }} task {{ placement {{ constraints: "node.id=={home}" }} }}', "load")
    return home


@pytest.mark.parametrize(
    ("mount", "stays"),
    [
        (CREATED, True),
        ("/srv/db:/db", True),
        ("'/srv/{{.Task.Slot}}:/db'", True),
        ("/srv/db:/db:ro", False),
        ("/etc/localtime:/etc/localtime, /var/run/docker.sock:/d.sock", False),
    ],
)
@on_virtual_time
async def test_only_a_bind_mount_with_data_keeps_its_task_through_a_forced_update(mount, stays):
    async with swarm() as world:
        home, world.with_path = await database(world, mount), set(world.agents)

        def force(service):
            service.spec.task.force_update += 1
            service.spec_version.index = world.store.index + 1

        await world.change(world.service("shop_db").id, force)
        await asyncio.sleep(150)
        (now,) = nodes(world, "db")
        assert (now == home) == stays


@pytest.mark.parametrize("between", ["rebalance", "removal", 0, 3])
@on_virtual_time
async def test_a_bind_home_outlasts_the_tasks_and_the_leader(between):
    async with swarm() as world:
        home = await database(world)
        if between == "rebalance":
            await world.change(world.service("shop_db").id, lambda one: one.rebalance_asked.FromSeconds(1))
        elif between == "removal":
            await deploy(world, other="")
        else:
            await deploy(world, db=f"volumes: [{CREATED}], deploy: {{replicas: {between}}}")
        await world.change_leader()
        await deploy(world, db=f"volumes: [{CREATED}]")
        assert nodes(world, "db") == [home]


@pytest.mark.parametrize("cause", ["drain", "loss", "removal", "constraint"])
@on_virtual_time
async def test_a_task_leaves_its_bind_home_only_for_a_node_that_shares_the_source(cause):
    async with swarm() as world:
        home = await database(world)
        name = hostname(world, home)
        world.with_path, world.local = set(world.agents), set(world.agents)
        await change_cluster(world, lambda cluster: cluster.spec.lost_after.duration.FromSeconds(15))
        if cause == "drain":
            await world.set_availability(home, DRAIN)
        elif cause == "constraint":
            await world.edit(f'task {{ placement {{ constraints: "node.id!={home}" }} }}', "shop_db")
        else:
            await world.kill(home)
        if cause == "removal":
            await world.store.update(lambda tx: tx.remove(tx.nodes.get(home)))
        await asyncio.sleep(200)
        assert set(nodes(world, "db")) <= {home}
        assert await problems(world, "bind-source-missing") == [
            f"service shop_db waits for bind source /srv/db on {name}: no other available node shares it"
        ]
        await world.change_leader()
        world.local.remove(target := max(set(world.agents) - {home}))
        await asyncio.sleep(30)
        assert (nodes(world, "db"), await problems(world, "bind-source-missing")) == ([target], [])
        assert [one.node_id for one in world.store.bind_homes] == [target]


@on_virtual_time
async def test_a_drain_raises_no_alarm_if_another_node_has_the_bind_source():
    async with swarm() as world:
        home = await database(world)
        world.with_path = {home, target := max(set(world.agents) - {home})}
        await world.set_availability(home, DRAIN)
        for _ in range(60):
            await asyncio.sleep(1)
            assert await problems(world, "bind-source-missing") == []
        assert nodes(world, "db") == [target]


@pytest.mark.parametrize("is_lost", [True, False])
@on_virtual_time
async def test_a_waiting_task_runs_when_its_bind_home_is_back(is_lost):
    async with swarm() as world:
        home = await database(world)
        await (world.kill(home) if is_lost else world.set_availability(home, DRAIN))
        await asyncio.sleep(200)
        await (world.revive(home) if is_lost else world.set_availability(home, ACTIVE))
        await asyncio.sleep(60)
        assert (nodes(world, "db"), await problems(world, "bind-source-missing")) == ([home], [])


@on_virtual_time
async def test_a_writer_waits_for_its_unreachable_node_until_it_has_its_own_lost_after():
    async with swarm() as world:
        home, world.with_path, world.local = await database(world), set(world.agents), set(world.agents)
        # That rule is about tasks without data.
        world.rules._check_place = lambda *_: None
        await world.change_node(home, lambda node: node.status.silent_since.FromSeconds(int(world.clock.now())))
        await world.kill(home)
        await asyncio.sleep(200)
        assert [task.node_id for task in world.store.tasks.by("service", world.service("shop_db").id)] == [home]
        (problem,) = await found(world.store, world.clock.now(), "bind-source-missing")
        assert "--constraint-add" in problem.fix
        assert "--lost-after" in problem.fix
        await world.edit("lost_after { duration { seconds: 15 } }", "shop_db")
        await asyncio.sleep(60)
        assert set(nodes(world, "db")) - {home}
        assert not await problems(world, "bind-source-missing")


@pytest.mark.parametrize("mount", [CREATED, "/srv/db:/db", "a:/db"])
@on_virtual_time
async def test_a_renamed_service_needs_prune_and_then_finds_its_data(mount):
    async with swarm() as world:
        home, world.with_path = await database(world, mount), set(world.agents)
        with pytest.raises(FailedPrecondition, match=r"(/srv/db|shop_a), as does service shop_db.*--prune.*declare"):
            await deploy(world, prune=False, postgres=f"volumes: [{mount}]")
        assert nodes(world, "db", "postgres") == [home]
        await deploy(world, postgres=f"volumes: [{mount}]")
        assert nodes(world, "db", "postgres") == nodes(world, "postgres") == [home]


@on_virtual_time
async def test_a_new_service_may_read_a_lost_ones_volume_and_write_to_a_declared_ones():
    async with swarm() as world:
        home = await database(world, "a:/db")
        await deploy(world, prune=False, reader="volumes: [a:/db:ro]")
        await deploy(world, db="volumes: [a:/db]", second="volumes: [a:/other]")
        assert nodes(world, "db", "second") == [home, home]


@pytest.mark.parametrize("is_later", [True, False])
@on_virtual_time
async def test_a_reader_does_not_create_the_directory_of_a_writer_on_another_node(is_later):
    async with swarm() as world:
        if is_later:
            await database(world)
        await deploy(world, backup=f"volumes: [{CREATED[:-1]}, read_only: true}}]", db=f"volumes: [{CREATED}]")
        (home,) = nodes(world, "db")
        assert nodes(world, "backup") == [home]
        await world.set_availability(home, DRAIN)
        await asyncio.sleep(200)
        assert set(nodes(world, "backup", "db")) <= {home}
        world.with_path = {target := max(set(world.agents) - {home})}
        await asyncio.sleep(60)
        assert nodes(world, "backup", "db") == [target, target]


@on_virtual_time
async def test_a_service_that_is_constrained_to_other_nodes_creates_its_own_directory():
    async with swarm() as world:
        home, db = await database(world), f"volumes: [{CREATED}]"
        await deploy(world, db=db, second=f"{db}, deploy: {{placement: {{constraints: [node.id!={home}]}}}}")
        assert len(set(nodes(world, "db", "second"))) == 2


@on_virtual_time
async def test_only_the_newest_homes_of_removed_services_are_kept(monkeypatch):
    monkeypatch.setattr(bind_tracker, "_MAX_UNUSED", 1)
    async with swarm() as world:
        for name in "xyz":
            await deploy(world, db="volumes: [/srv/db:/db]", **{name: "volumes: [/srv/x:/x]"})
        assert {one.service for one in world.store.bind_homes} == {"shop_db", "shop_y", "shop_z"}


@pytest.mark.parametrize("drill", [True, False])
def test_a_recovery_keeps_bind_homes_but_a_drill_starts_empty(drill):
    state = StoreSnapshot(objects=[Object(bind_home={"id": "h", "node_id": "lost"})])
    prepared = StoreSnapshot.FromString(prepare_state(state.SerializeToString(), Recovery(drill=drill), 0.0))
    assert bool(prepared.objects) != drill


LAST = "volumes: [a:/a, b:/b], depends_on: [x, y]"


@pytest.mark.parametrize(
    "services",
    [
        {"x": "volumes: [a:/a]", "y": "volumes: [b:/b]", "z": LAST},
        {"x": "volumes: [a:/a]", "y": "volumes: [b:/b]", "z": "volumes: [a:/a:ro, b:/b:ro]"},
        {"x": "volumes: [a:/a:ro]", "y": "volumes: [b:/b:ro]", "z": LAST},
        {"x": "volumes: [a:/a]", "y": "volumes: [c:/c]", "z": LAST, "zz": "volumes: [b:/b, c:/c], depends_on: [z]"},
        {"x": f"volumes: [{CREATED}]", "y": f"volumes: [{CREATED}]"},
        *(
            {"x": "volumes: [a:/a]", "y": "volumes: [b:/b]", "z": f"{LAST}, deploy: {{placement: {{{rule}}}}}"}
            for rule in ("constraints: [node.hostname==node1]", "constraints: [node.hostname==node2]")
        ),
    ],
)
@on_virtual_time
async def test_storage_that_is_mounted_together_gets_one_node(services):
    async with swarm() as world:
        await deploy(world, **services)
        placed = nodes(world, *services)
        assert placed == placed[:1] * len(services) != []


@on_virtual_time
async def test_independent_volumes_are_spread_and_a_service_that_joins_them_is_warned_of():
    async with swarm() as world:
        assert not await deploy(world, x="volumes: [a:/a]", y="volumes: [b:/b]")
        said = await deploy(world, x="volumes: [a:/a]", y="volumes: [b:/b]", z=LAST)
        assert f"flota volume move shop_b {hostname(world, *nodes(world, 'x'))}" in said


def web(replicas, options="", more=""):
    return f"volumes: [{{type: volume, source: a, target: /a, {options}}}], deploy: {{replicas: {replicas}, {more}}}"


@on_virtual_time
async def test_a_commit_that_would_split_a_volume_is_refused_before_any_change():
    async with swarm() as world:
        await world.follow(file(web=web(1)))
        (home,) = nodes(world, "web")
        await report(world, home)
        await world.push(file(web=web(2), new=""))
        assert nodes(world, "web", "new") == [home]
        assert "own node's volume shop_a" in world.status.failure
        await world.push(file(web=web(2, "volume: {x-affinity: node}")))
        assert (world.state, nodes(world, "web")) == (("synced", "c3"), [home, home])


@pytest.mark.parametrize("writer", ["a_cron", "z_cron"])
@on_virtual_time
async def test_replicas_follow_a_single_writer_in_any_order_and_stay_when_it_is_removed(writer):
    async with swarm() as world:
        services = dict(sorted({"web": web(3), writer: web(1)}.items()))
        await deploy(world, **services)
        (home,) = nodes(world, writer)
        assert nodes(world, "web") == [home] * 3
        await report(world, home)
        await deploy(world, web=web(4))
        assert nodes(world, "web") == [home] * 4


@pytest.mark.parametrize("is_spread", [False, True])
@on_virtual_time
async def test_replicas_of_an_earlier_release_stay_together_or_apart(is_spread):
    async with swarm() as world:
        first, *others = sorted(world.agents)
        for node_id in () if is_spread else others:
            await world.set_availability(node_id, DRAIN)
        await deploy(world, web=web(3, "volume: {x-on-loss: empty}"))
        for node_id in others:
            await world.set_availability(node_id, ACTIVE)
        for node_id in set(placed := sorted(nodes(world, "web"))):
            await report(world, node_id)
        tasks = world.task_ids("web")
        # This gives the service what 0.10.0 has stored for a plain volume.
        await world.change(
            world.service("shop_web").id, lambda one: one.spec.task.container.mounts[0].ClearField("volume_on_loss")
        )
        await world.change_leader()
        await asyncio.sleep(30)
        assert world.task_ids("web") == tasks
        assert [home.node_id for home in world.store.volume_homes] == ([] if is_spread else [first])
        await deploy(world, web=f"{web(3)}, environment: [V=2]")
        assert sorted(nodes(world, "web")) == placed
        assert not await problems(world, "volume-split")


@on_virtual_time
async def test_a_deploy_warns_of_the_nodes_that_lack_a_new_bind_source():
    async with swarm() as world:
        world.operations.check_task = world.check_task
        without, *world.with_path = sorted(world.agents)
        mount = "volumes: [/srv/db:/db]"
        pinned = f"{mount}, deploy: {{placement: {{constraints: ['node.id!={without}']}}}}"
        everywhere = f"{mount}, deploy: {{mode: global}}"
        said = await deploy(world, db=everywhere, placed=mount, pinned=pinned, created=f"volumes: [{CREATED}]")
        [warning] = [line for line in said.splitlines() if "cannot start" in line]
        assert (
            f"shop_db: its tasks cannot start on {hostname(world, without)}, where the bind source /srv/db " in warning
        )
        assert "bind source" not in await deploy(world, db=f"{everywhere}, environment: [A=1]")


@on_virtual_time
async def test_only_an_admins_plan_asks_nodes_for_a_path():
    async with swarm() as world:
        world.operations.check_task = world.check_task
        given = DeployInput(spec=world.servers.stack_of(file(db="volumes: [/srv/db:/db]")))
        ben = User(name="ben", role=UserRole.USER_ROLE_OPERATOR, serial="1")
        await change_cluster(world, lambda cluster: cluster.users["ben"].CopyFrom(ben))
        for user, count in (("", 1), ("ben", 0)):
            with world.operations.begin(caller_of(Owner(user=user, serial="1"))) as op:
                planned, tx = await make_plan(world.store, op, "shop", given), await op.trial()
                for spec in planned.stack.services:
                    tx.create(Service(id="new", spec=spec))
                assert len(await of_deploy(world.store, tx, op, planned)) == count


@on_virtual_time
async def test_only_an_admins_new_service_gets_the_hosts_network():
    async with swarm() as world:
        given = DeployInput(spec=world.servers.stack_of(file(agent="network_mode: host")))
        ben = User(name="ben", role=UserRole.USER_ROLE_OPERATOR, serial="1")
        await change_cluster(world, lambda cluster: cluster.users["ben"].CopyFrom(ben))
        for user, network in (("ben", "shop_default"), ("", "host")):
            with world.operations.begin(caller_of(Owner(user=user, serial="1"))) as op:
                planned = await make_plan(world.store, op, "shop", given)
            assert planned.stack.services[0].task.networks[0].target == network
            assert bool(planned.warnings) == bool(user)


@on_virtual_time
async def test_network_mode_none_has_no_network_and_no_ports():
    async with swarm() as world:
        await deploy(world, box="network_mode: none, ports: ['80:80']")
        (task,) = world.running()
        assert ([one.network_id for one in task.networks], list(task.endpoint.ports)) == (["none"], [])


@pytest.mark.parametrize("before", [None, "", "network_mode: host"])
@on_virtual_time
async def test_a_shared_network_mode_is_refused_for_a_service_that_did_not_have_it(before):
    async with swarm() as world:
        await deploy(world, vpn="", **({} if before is None else {"app": before}))
        services = copy.deepcopy(list(world.store.services))
        with pytest.raises(FailedPrecondition, match="shop_app: network_mode: service:vpn is not supported"):
            await deploy(world, vpn="environment: [V=2]", app="network_mode: 'service:vpn'")
        assert list(world.store.services) == services


@on_virtual_time
async def test_a_shared_network_mode_that_an_earlier_release_ignored_is_a_problem():
    async with swarm() as world:
        former = world.servers.stack_of(file(vpn="", app=""))
        former.warnings.append("network_mode (app) is ignored: use networks:")
        await world.submit("ApplyStack", DeployInput(spec=former))
        await asyncio.sleep(150)
        tasks = world.task_ids("app")
        for version in (1, 2):
            await deploy(world, vpn=f"environment: [V={version}]", app="network_mode: 'service:vpn'")
        assert world.task_ids("app") == tasks
        assert "bypasses vpn" in (await problems(world, "network-mode-ignored"))[0]
        await deploy(world, vpn="", app="")
        assert LABEL not in world.service("shop_app").spec.annotations.labels


FOLDER = "a: {labels: {flota.stack.folder: ./a}}"


@on_virtual_time
async def test_a_commit_that_switches_a_mount_to_an_existing_volume_says_so():
    async with swarm() as world:
        await world.follow(file(web="volumes: [/srv/a:/a]"))
        await report(world, *nodes(world, "web"))
        await world.push(file(FOLDER, web=web(1)))
        assert "service shop_web: /a changes from /srv/a to the existing volume shop_a" in world.status.warnings


@pytest.mark.parametrize("undo_drift", [False, True])
@on_virtual_time
async def test_a_commit_that_drops_a_volume_is_deployed_after_its_remedy(undo_drift):
    async with swarm() as world:
        await world.follow(file(web=web(1)), undo_drift=undo_drift)
        await report(world, *nodes(world, "web"))
        await world.push(file(web=""))
        (mount,) = world.container().mounts
        commands = [step.command for step in world.status.failure_diagnostic.steps if step.command]
        assert commands == [f"flota service update --mount-rm {mount.target} shop_web", "flota stack sync shop"]
        spec = changed_spec(world.store.services.by_name("shop_web").spec, {"mount_rm": [mount.target]}, {})
        await world.do(update_service, "shop_web", spec)
        await asyncio.sleep(10)
        await world.do(git_sync.sync, "shop")
        await asyncio.sleep(200)
        assert (world.state, world.container().mounts) == (("synced", "c2"), [])
