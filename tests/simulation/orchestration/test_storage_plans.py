"""Storage that is planned for a stack: bind mounts, volumes that need one node, and replicas that would split one."""

import asyncio
import copy

import pytest

from flota.manager.access.owners import caller_of
from flota.manager.controllers.stacks import release
from flota.manager.controllers.stacks.findings import of_deploy
from flota.manager.controllers.stacks.planning import make_plan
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
from flota.v1.volume_transfers_pb2 import MeasureVolumesResponse
from tests.simulation.orchestration.homes import DRAIN
from tests.simulation.orchestration.scheduled import change_cluster
from tests.simulation.orchestration.storage_plans import deploy, file, problems, report, swarm
from tests.simulation.scenes import on_virtual_time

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
async def test_a_task_leaves_its_bind_home_only_for_a_node_that_has_the_source(cause):
    async with swarm() as world:
        home = await database(world)
        name = hostname(world, home)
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
            f"service shop_db waits for bind source /srv/db on {name}: no other available node has it"
        ]
        await world.change_leader()
        world.with_path = {target := max(set(world.agents) - {home})}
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
async def test_a_renamed_service_finds_its_created_directory():
    async with swarm() as world:
        home = await database(world)
        await deploy(world, postgres=f"volumes: [{CREATED}]")
        assert nodes(world, "postgres") == [home]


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


@pytest.mark.parametrize("end", ["promote", "abort", "revert", "affinity"])
@on_virtual_time
async def test_a_commit_that_would_split_a_volume_is_held_before_any_change(end):
    async with swarm() as world:
        await world.follow(file(web=web(1)))
        (home,) = nodes(world, "web")
        await report(world, home)
        await world.push(file(web=web(2)))
        await world.push(file(web=web(2), new=""))
        await world.change_leader()
        await asyncio.sleep(2000)
        assert (world.state, nodes(world, "web", "new")) == (("held", "c1"), [home])
        assert "volume shop_a has data on" in (await problems(world, "release-held"))[0]
        if end in ("promote", "abort"):
            await world.do(getattr(release, end), "shop")
        else:
            world.servers.push(file(web=web(1) if end == "revert" else web(2, "volume: {x-affinity: node}")))
        await asyncio.sleep(200)
        assert world.state == {"promote": ("synced", "c3"), "abort": ("failed", "c1")}.get(end, ("synced", "c4"))
        assert bool(await problems(world, "volume-split")) == (end == "promote")
        assert (set(nodes(world, "web")) == {home}) == (end != "promote")
        if end == "promote":
            await world.push(file(web=f"{web(2)}, environment: [V=2]"))
            assert world.state == ("synced", "c4")


@pytest.mark.parametrize("case", ["split", "cache", "readers", "pinned", "writer", "share"])
@on_virtual_time
async def test_a_deploy_warns_only_of_replicas_that_get_an_empty_volume(case):
    async with swarm() as world:
        await deploy(world, web=web(1))
        (home,) = nodes(world, "web")
        await report(world, home, options={"type": "nfs", "device": ":/a"} if case == "share" else {})
        options = {"cache": "volume: {x-on-loss: empty}", "readers": "read_only: true"}.get(case, "")
        more = f"placement: {{constraints: [node.id=={home}]}}" if case == "pinned" else ""
        said = await deploy(world, web=web(3, options, more), **({"cron": web(1)} if case == "writer" else {}))
        assert ("volume shop_a has data on" in said) == (case == "split")
        assert bool(await problems(world, "volume-split")) == (case == "split")


@pytest.mark.parametrize("files", [0, 1])
@on_virtual_time
async def test_a_home_that_has_reported_an_empty_volume_is_asked_again(files):
    async def measure(node_id, names):
        return MeasureVolumesResponse(volumes={"shop_a": {"files": 1 + files}})

    async with swarm() as world:
        world.operations.measure_volumes = measure
        await deploy(world, web=web(1))
        await report(world, *nodes(world, "web"), is_empty=True)
        assert bool(await deploy(world, web=web(2))) == bool(files)


@pytest.mark.parametrize("exists", [True, False])
@on_virtual_time
async def test_a_missing_external_volume_is_a_warning_of_the_commit(exists):
    async with swarm() as world:
        await report(world, min(world.agents), "old" if exists else "other")
        await world.follow(file("a: {external: true, name: old}, b: {}", db="volumes: [a:/a, b:/b]"))
        assert world.state == ("synced", "c1")
        assert ["external volume old" in one for one in world.status.warnings] == [True] * (not exists)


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
                assert len((await of_deploy(world.store, tx, op, planned)).findings) == count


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


@pytest.mark.parametrize(
    ("service", "warns"),
    [(web(2), True), (web(1), False), (web(2, more="placement: {constraints: [node.hostname==node1]}"), False)],
)
@on_virtual_time
async def test_a_new_data_folder_that_replicas_would_not_share_is_warned_of(service, warns):
    async with swarm() as world:
        assert ("do not share ./a" in await deploy(world, volumes=FOLDER, web=service)) == warns


@on_virtual_time
async def test_a_commit_that_switches_a_mount_to_an_existing_volume_says_so():
    async with swarm() as world:
        await world.follow(file(web="volumes: [/srv/a:/a]"))
        await report(world, *nodes(world, "web"))
        await world.push(file(FOLDER, web=web(1)))
        assert "service shop_web: /a changes from /srv/a to the existing volume shop_a" in world.status.warnings
