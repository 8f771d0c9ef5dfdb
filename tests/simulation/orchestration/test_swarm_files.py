"""What a deploy makes of files that were written for Docker: their names, mounts and data."""

import asyncio
import copy
import json

import pytest

from flota.manager.findings.nodes import of_drain
from flota.manager.findings.reboots.checks import Facts
from flota.manager.findings.reboots.plan import plan_drain
from flota.manager.homes.preflight.bind_sources import missing
from flota.manager.operations.services import services
from flota.manager.operations.swarm import git_sync
from flota.manager.orchestrator.supervision.relocation_policy import moves_before_reboot
from flota.manager.problems import model
from flota.manager.problems.rules.services import repeating
from flota.manager.volumes.tracking.bind_tracker import BindTracker
from flota.rpc.errors import Unavailable
from flota.v1.objects_pb2 import Task
from flota.v1.stack_pb2 import DeployInput
from flota.v1.types_pb2 import NodeState
from tests.simulation.orchestration.homes import DRAIN
from tests.simulation.orchestration.storage_plans import deploy, file, problems, swarm
from tests.simulation.scenes import on_virtual_time

pytestmark = pytest.mark.slow

SERVICES = {
    "db": "container_name: postgres, tmpfs: ['/run:exec,uid=7']",
    "web": "links: ['db:database']",
    "agent": "network_mode: host, ports: ['81:81']",
}
# What releases before 0.5.0 stored of SERVICES.
WITHOUT_ADDITIONS = {"db": "tmpfs: ['/run']", "web": "", "agent": "ports: ['81:81']"}
CERTIFICATES = "/etc/letsencrypt:/certificates:ro"


async def store_as_before_additions(world):
    for service in list(world.store.services):
        await world.change(service.id, lambda one: one.ClearField("takes_additions"))


@pytest.mark.parametrize("from_git", [False, True])
@pytest.mark.parametrize("is_old", [True, False])
@on_virtual_time
async def test_only_services_of_this_release_get_the_settings_that_were_ignored(is_old, from_git):
    async with swarm() as world:
        first = WITHOUT_ADDITIONS if is_old else SERVICES
        await (world.follow(file(**first)) if from_git else deploy(world, **first))
        if is_old:
            await store_as_before_additions(world)
        tasks = {task.id for task in world.running()}
        await (world.push(file(**SERVICES, new="")) if from_git else deploy(world, **SERVICES, new=""))
        assert len(tasks) == 3
        assert tasks < {task.id for task in world.running()}
        db, agent = (world.service(name).spec.task for name in ("shop_db", "shop_agent"))
        settings = db.networks[0].aliases, db.container.mounts[0].tmpfs_options, agent.networks[0].target == "host"
        assert settings == (
            (["db"], [], False) if is_old else (["postgres", "database", "db"], ["exec", "uid=7"], True)
        )


@on_virtual_time
async def test_a_service_that_does_not_get_a_setting_is_named():
    async with swarm() as world:
        await deploy(world, **WITHOUT_ADDITIONS)
        await store_as_before_additions(world)
        assert "ignores network_mode: host" in await deploy(world, **SERVICES)


@pytest.mark.parametrize("index", range(3))
@on_virtual_time
async def test_tasks_go_to_the_node_with_their_bind_source_and_take_their_volumes_users_along(index):
    async with swarm() as world:
        world.with_path = {node_id := sorted(world.agents)[index]}
        for version in (1, 2):
            await deploy(
                world,
                web="volumes: [a:/a]",
                proxy=f"volumes: [a:/a:ro, {CERTIFICATES}], depends_on: [web]",
                mail=f"volumes: [{CERTIFICATES}], deploy: {{replicas: 3}}, environment: [V={version}]",
            )
            assert [task.node_id for task in world.running()] == [node_id] * 5
        assert {task.node_id for task in world.store.tasks} == {node_id}


@on_virtual_time
async def test_a_task_has_no_error_while_the_nodes_are_checked_for_its_bind_source(monkeypatch):
    monkeypatch.setattr(BindTracker, "batch_delay", 10)
    async with swarm() as world:
        spec = world.servers.stack_of(file(web=f"volumes: [{CERTIFICATES}]"))
        await world.submit("ApplyStack", DeployInput(spec=spec))
        await asyncio.sleep(5)
        assert [(task.node_id, task.status.error) for task in world.store.tasks] == [("", "")]


@on_virtual_time
async def test_a_commit_is_refused_for_a_missing_source_only_of_a_service_that_it_writes():
    async with swarm() as world:
        world.operations.check_task = world.check_task
        mail = f"volumes: [{CERTIFICATES}]"
        await world.follow(file(web="", mail=mail))
        assert (world.state[0], list(world.store.services)) == ("failed", [])
        assert "mkdir -p /etc/letsencrypt; if the service writes to it" in str(world.status)
        world.with_path = set(world.agents)
        await world.do(git_sync.sync, "shop")
        await asyncio.sleep(200)
        assert (world.state[0], len(world.running())) == ("synced", 2)
        await world.do(services.remove_service, "shop_mail")
        world.with_path = set()
        await world.push(file(web="environment: [V=2]", mail=mail))
        assert list(world.container().env) == ["V=2"]


async def preview_drain(world, node_id):
    node = world.store.nodes.get(node_id)
    plan = await plan_drain(world.store, world.clock, node, Facts((), lambda node_id: 0))
    return "\n".join(await of_drain(world.store, node, plan, world.check_task))


@pytest.mark.parametrize(
    ("folder", "data", "is_named"), [("/etc", "/srv/db", True), ("/etc", "/etc/db", False), ("/srv/shop", "a", False)]
)
@on_virtual_time
async def test_a_drain_that_waits_for_files_of_the_project_names_shipping(folder, data, is_named):
    async with swarm() as world:
        world.with_path = {first := min(world.agents)}
        spec = world.servers.stack_of(file(web=f"volumes: [{CERTIFICATES}]", db=f"volumes: ['{data}:/data']"))
        spec.origin.folder = folder
        await world.submit("ApplyStack", DeployInput(spec=spec))
        await asyncio.sleep(150)
        assert ("once with --ship-files" in await preview_drain(world, first)) == is_named


@on_virtual_time
async def test_a_drain_waits_until_another_node_has_the_bind_source():
    async with swarm() as world:
        first, _, last = sorted(world.agents)
        world.with_path = {first}
        await deploy(world, web=f"volumes: [{CERTIFICATES}]")
        (service,), (task,) = world.store.services, world.running()
        assert not moves_before_reboot(service, task, world.store.nodes.get(first), world.store)
        assert "none has the bind source /etc/letsencrypt" in await preview_drain(world, first)
        await world.set_availability(first, DRAIN)
        await asyncio.sleep(20)
        assert [task.node_id for task in world.running()] == [first]
        world.with_path.add(last)
        assert not await preview_drain(world, first)
        await asyncio.sleep(60)
        assert [task.node_id for task in world.running()] == [last]


@on_virtual_time
async def test_replicas_whose_source_is_everywhere_keep_their_nodes_in_an_update():
    async with swarm() as world:
        world.with_path, places = set(world.agents), []
        for version in (1, 2):
            await deploy(world, web=f"volumes: [{CERTIFICATES}], deploy: {{replicas: 2}}, environment: [V={version}]")
            places.append({task.slot: task.node_id for task in world.running()})
        assert places[0] == places[1]
        assert len(set(places[0].values())) == 2


@pytest.mark.parametrize(
    ("mounts", "holders", "expected"),
    [
        (["/srv/a:/a", "/srv/a/b:/b:ro"], 3, "may not see each other's files"),
        (["/srv/a:/a:ro", "/srv/a:/a:ro", "/srv/ab:/b", "/:/host:ro"], 3, ""),
        (["/srv/a:/a", "/srv/a:/a"], 1, "it runs only on"),
        (["/var/lib/docker/volumes:/v"], 0, "/var/lib/flota/volumes"),
        (["/var/lib/docker:/v:ro"], 3, "/var/lib/flota"),
        (["/var/run/docker.sock:/d.sock"] * 2, 3, "gives control of its node"),
    ],
)
@on_virtual_time
async def test_what_a_deploy_says_about_bind_sources(mounts, holders, expected):
    async with swarm() as world:
        world.operations.check_task, world.with_path = world.check_task, sorted(world.agents)[:holders]
        said = await deploy(world, **{f"s{index}": f"volumes: ['{mount}']" for index, mount in enumerate(mounts)})
        assert bool(said) == bool(expected)
        assert all(expected in line for line in said.splitlines())


@on_virtual_time
async def test_a_deploy_names_another_engine_and_a_node_that_does_not_answer():
    async def check(node, task):
        if node.id == min(world.agents):
            raise Unavailable("no session")
        return world.check_response

    async with swarm() as world:
        world.operations.check_task, world.check_response.has_other_engine = check, True
        said = await deploy(world, proxy="volumes: [/var/run/docker.sock:/d.sock]")
        assert "leads to Docker" in said
        assert "mount /run/flota/docker.sock" in said
        assert "could not check" in said


@on_virtual_time
async def test_status_names_the_writes_to_an_own_copy_but_not_those_that_a_volume_keeps():
    async with swarm() as world:
        await deploy(world, db="volumes: [{type: image, source: 'files:1', target: /app, image: {x-writable: true}}]")
        (task,) = copy.deepcopy(world.running())
        task.status.container.written_paths.append("/app")
        await world.store.update(lambda tx: tx.update(task))
        assert "written to its copy of /app" in "".join(await problems(world, "volume-anonymous"))
        (task,) = copy.deepcopy(world.running())
        task.status.container.kept_volumes["/app"] = "volume:shop_db.app-0123456789ab"
        await world.store.update(lambda tx: tx.update(task))
        assert not await problems(world, "volume-anonymous")


@on_virtual_time
async def test_a_repeating_service_is_listed_unless_its_file_asks_for_restarts():
    async with swarm() as world:
        await deploy(world, seed="init: true", worker="restart: always")
        tx = world.store.trial()
        for task in copy.deepcopy(world.running()):
            task.restarts.after_success = True
            task.replaces = f"before-{task.id}"
            task.ClearField("running_since")
            tx.create(Task(id=task.replaces, restarts=task.restarts))
            tx.update(task)
        view = model.View(tx, world.clock.now(), model.Facts())
        listed = [service.spec.annotations.name for service in tx.services if list(repeating.check(view, service))]
        assert listed == ["shop_seed"]


@pytest.mark.parametrize("image", ["traefik:3", "nginx:1"])
@on_virtual_time
async def test_labels_are_no_problem_behind_a_traefik_of_another_stack(image):
    async with swarm() as world:
        port = "endpoint { ports { published_port: 80 target_port: 80 } }"
        await world.add(f'replicated {{ replicas: 1 }} task {{ container {{ image: "{image}" }} }} {port}', "proxy")
        await deploy(
            world, web="expose: [80], labels: [traefik.enable=true, 'traefik.http.routers.r.rule=Host(`a.b`)']"
        )
        assert bool(await problems(world, "route-misconfigured")) == (image == "nginx:1")


@pytest.mark.parametrize("choose", [min, max])
@on_virtual_time
async def test_a_task_goes_to_the_node_that_has_the_folder_of_its_volume(choose):
    async with swarm() as world:
        world.operations.check_task, world.with_path = world.check_task, {choose(world.agents)}
        volumes = "a: {driver_opts: {type: none, o: bind, device: /srv/a}}"
        assert "/srv/a exists" in await deploy(world, volumes=volumes, db="volumes: ['a:/a']")
        assert {task.node_id for task in world.running()} == world.with_path


@on_virtual_time
async def test_a_source_that_no_node_reports_may_be_on_one_that_is_down():
    async with swarm() as world:
        tx = world.store.trial()
        node = copy.deepcopy(tx.nodes.get(min(world.agents)))
        node.status.state = NodeState.NODE_STATE_DOWN
        tx.update(node)
        (spec,) = world.servers.stack_of(file(web=f"volumes: [{CERTIFICATES}]")).services
        assert "could not check" in (await missing({"shop_web": spec}, {}, tx, world.check_task))[-1]


@pytest.mark.parametrize("from_git", [False, True])
@on_virtual_time
async def test_labels_are_left_to_the_stacks_traefik_unless_flota_serves_them_already_or_is_asked_to(from_git):
    def text(**keys):
        services = {"proxy": {"image": "traefik:3", "ports": ["8080:80"]}} if len(keys) > 1 else {}
        for name, extension in keys.items():
            labels = {f"traefik.http.routers.{name}.rule": f"Host(`{name}.example`)"}
            services[name] = {"image": "app:1", "labels": labels, "x-flota": extension}
        return json.dumps({"services": services})

    async def served_after(text):
        if from_git:
            await (world.push(text) if world.store.followed_stacks.by_name("shop") else world.follow(text))
        else:
            await world.submit("ApplyStack", DeployInput(spec=world.servers.stack_of(text)))
            await asyncio.sleep(150)
        return sorted(route.host for service in world.store.services for route in service.spec.routes)

    async with swarm() as world:
        assert await served_after(text(old={})) == ["old.example"]
        tasks = {task.id for task in world.running()}
        for _ in range(2):
            served = await served_after(text(old={}, new={}, asked={"routes": ["@labels"]}))
            assert served == ["asked.example", "old.example"]
        assert tasks < {task.id for task in world.running()}
        assert await served_after(text(old={"routes": []}, new={"routes": ["@labels"]}, asked={"routes": []})) == [
            "new.example"
        ]
