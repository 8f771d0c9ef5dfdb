"""No client's deploy deletes files, adds a writer or ends a protection. Docker's client is the real one."""

import copy
import json

import pytest
from aiohttp import ClientSession, UnixConnector

from flota.manager.homes.placement import lost_writers
from flota.specs.access.ownership import SHARED, STACK
from flota.v1.objects_pb2 import Task
from tests.unit.cli.both_clients import CLIENTS, docker, names, send
from tests.unit.cli.conftest import Ran
from tests.unit.cli.stacks import write

__all__ = ["docker", "send"]

pytestmark = pytest.mark.slow
WRITER = "{image: db, volumes: ['data:/data']}"


def write_files(swarm, name: str, path: str = "/data") -> None:
    """Let the service's first replica report files in its image's VOLUME."""
    task = copy.deepcopy(swarm.cluster.store.tasks.get(swarm.run(swarm.cluster.add_task(name, 1, "m1")).id))
    task.spec.CopyFrom(swarm.cluster.service(name).spec.task)
    task.status.container.kept_volumes[path] = f"{task.id}/volumes/0"
    task.status.container.held_volumes.append(path)
    swarm.run(swarm.cluster.put(task))


@CLIENTS
def test_a_prune_that_would_delete_files_changes_nothing(swarm, send):
    assert send("app: {image: app}, db: {image: db}, old: {image: app}").status == 0
    write_files(swarm, "shop_db")
    refused = send("store: {image: db}", "--prune")
    assert refused.status == 1
    assert "service shop_db has files in its image's VOLUME /data" in refused.err
    assert "nothing of stack shop was changed" in refused.err
    assert names(swarm) == ["app", "db", "old"]
    assert send("db: {image: db}", "--prune").status == 0
    assert names(swarm) == ["db"]


@pytest.mark.parametrize("client", ["docker"])
@pytest.mark.parametrize("command", [("stack", "rm", "shop"), ("service", "rm", "shop_db", "shop_app")])
@pytest.mark.parametrize("by_docker", [False, True])
def test_a_removal_deletes_the_files_and_flota_names_them(swarm, send, flota, docker, command, by_docker):
    send("app: {image: app}, db: {image: db}")
    write_files(swarm, "shop_db")
    swarm.work()
    done = (docker if by_docker else flota)(*command)
    assert (done.status, names(swarm)) == (0, [])
    assert done.err.count("the files in its image's VOLUME /data are deleted") == (not by_docker)


@pytest.mark.parametrize("client", ["docker"])
def test_a_renamed_writer_waits_and_says_for_what(swarm, send, flota):
    send(f"db: {WRITER}")
    assert flota("service", "update", "-d", "--lost-after", "1m", "shop_db").status == 0
    assert send(f"pg: {WRITER}").status == 0
    (wait,) = lost_writers.bindings(Task(service_id=swarm.cluster.service("shop_pg").id), swarm.cluster.store)
    assert wait.what == "volume shop_data"
    assert all(words in str(wait.obstacle) for words in ("service shop_db", "--prune", "declare both"))
    assert (send(f"pg: {WRITER}", "--prune").status, names(swarm)) == (0, ["pg"])
    assert swarm.cluster.service("shop_pg").spec.lost_after.duration.seconds == 60


@CLIENTS
def test_only_a_file_with_both_writers_ends_the_wait(swarm, send, docker, tmp_path):
    def waits() -> bool:
        return any(lost_writers.bindings(Task(service_id=swarm.cluster.service("shop_pg").id), swarm.cluster.store))

    send(f"db: {WRITER}")
    renamed = write(tmp_path, f"version: '3.8'\nservices: {{pg: {WRITER}}}\nvolumes: {{data: }}")
    assert docker("stack", "deploy", "-c", str(renamed), "--resolve-image", "never", "shop").status == 0
    for name in ("db", "pg"):
        assert (send(f"{name}: {WRITER}").status, waits()) == (0, True)
    assert (send(f"db: {WRITER}, pg: {WRITER}").status, waits()) == (0, False)


@pytest.mark.parametrize("client", ["docker"])
@pytest.mark.parametrize("has_both", [False, True])
def test_a_client_that_waits_for_its_services_shows_what_its_file_has_lost(swarm, send, tmp_path, has_both):
    """Debian's client lacks --detach=false, so this sends the requests of a later one."""
    send(f"db: {WRITER}")

    async def deploy_and_inspect() -> str:
        connector, headers = UnixConnector(f"{tmp_path}/d"), {"User-Agent": "Docker-Client/28.2.2 (linux)"}
        async with ClientSession("http://docker", connector=connector, headers=headers) as client:

            async def ask(method: str, path: str, body: dict | None = None) -> dict:
                return await (await client.request(method, path, json=body)).json()

            db = await ask("GET", "/services/shop_db")
            await ask("GET", "/info")
            await ask("GET", "/networks?filters=" + json.dumps({"label": [f"{STACK}=shop"]}))
            await ask("POST", "/services/create", db["Spec"] | {"Name": "shop_pg"})
            if has_both:
                await ask("POST", f"/services/shop_db/update?version={db['Version']['Index']}", db["Spec"])
            return (await ask("GET", "/services/shop_pg")).get("message", "")

    assert ("volume shop_data, as does service shop_db" in swarm.run(deploy_and_inspect())) != has_both
    assert names(swarm) == ["db", "pg"][: 1 + has_both]


@pytest.mark.parametrize("client", ["docker"])
def test_writers_that_the_file_has_are_accepted_in_any_order(swarm, send):
    services = f"db: {WRITER}, twin: {WRITER}"
    assert send(services).status == 0
    for name in ("mail", "exports", "search"):
        services += f", {name}: {WRITER}"
        assert send(services).status == 0
        task = Task(service_id=swarm.cluster.service(f"shop_{name}").id)
        assert not any(lost_writers.bindings(task, swarm.cluster.store))
    assert send(f"{services}, third: {WRITER}", "--prune").status == 0
    assert not swarm.cluster.service("shop_third").undeclared_writers


@pytest.mark.parametrize("client", ["docker"])
def test_a_later_refusal_names_what_has_been_applied(send):
    send("old: {image: app}")
    assert (
        "already applied: shop_old"
        in send("new: {image: app, deploy: {mode: global, placement: {constraints: [x]}}}", "--prune").err
    )
    assert "already applied" not in send("new: {image: app, deploy: {placement: {constraints: [x]}}}").err


@CLIENTS
def test_a_port_stays_restricted_through_new_numbers_and_a_new_name(swarm, send, flota):
    send("db: {image: db, ports: ['80:80']}")
    restrict = "--publish-add", "published=80,target=80,allow=10.0.0.0/8"
    assert flota("service", "update", "-d", *restrict, "shop_db").status == 0
    for name, image, port, allow in (("db", "db", 81, 1), ("pg", "db", 82, 1), ("web", "web", 83, 0)):
        assert send(f"{name}: {{image: {image}, ports: ['{port}:{port}']}}", "--prune").status == 0
        assert swarm.cluster.service(f"shop_{name}").spec.endpoint.ports[0].allow == ["10.0.0.0/8"] * allow


@CLIENTS
def test_an_unchanged_file_undoes_a_scaling_unless_that_splits_files(swarm, send, flota):
    def replicas(count: int, more: str = "") -> Ran:
        return send(f"db: {{image: db, deploy: {{replicas: {count}}}, {more}}}")

    replicas(2)
    assert flota("service", "scale", "-d", "shop_db=1").status == 0
    assert replicas(2).status == 0
    assert flota("service", "scale", "-d", "shop_db=1").status == 0
    write_files(swarm, "shop_db")
    for refused in (flota("service", "scale", "-d", "shop_db=2"), replicas(2)):
        assert "a second replica would lack" in refused.err
    assert swarm.cluster.service("shop_db").spec.replicated.replicas == 1
    assert replicas(2, "volumes: [/data]").status == 0


@pytest.mark.parametrize("client", ["docker"])
@pytest.mark.parametrize("kind", ["secret", "config"])
def test_docker_ends_only_the_sharing_that_its_file_has_named(swarm, send, tmp_path, kind):
    write(tmp_path, "x", "key")
    table = getattr(swarm.cluster.store, f"{kind}s")

    def shared_after(labels: str) -> str:
        rest = f"{kind}s: {{key: {{file: key, labels: {{{labels}}}}}}}"
        assert send(f"db: {{image: db, {kind}s: [key]}}", rest=rest).status == 0
        return table.by_name("shop_key").spec.annotations.labels.get(SHARED, "")

    assert shared_after(f"{SHARED}: blog") == "blog"
    by_hand = copy.deepcopy(table.by_name("shop_key"))
    by_hand.spec.annotations.labels[SHARED] = "blog,wiki"
    swarm.run(swarm.cluster.put(by_hand))
    assert [shared_after(""), shared_after("")] == ["wiki", "wiki"]
    assert [shared_after(f"{SHARED}: wiki"), shared_after("")] == ["wiki", ""]


@pytest.mark.parametrize("client", ["flota"])
@pytest.mark.parametrize("holds_files", [True, False])
@pytest.mark.parametrize(
    "command", ["service rollback shop_db", "service rollback --to 1 shop_db", "stack rollback --to 1 shop"]
)
def test_a_rollback_keeps_one_replica_with_its_files(swarm, send, flota, command, holds_files):
    send("db: {image: db, deploy: {replicas: 2}}")
    send("db: {image: db, command: new, deploy: {replicas: 1}}")
    if holds_files:
        write_files(swarm, "shop_db")
    done = flota(*command.split(), "--detach")
    spec = swarm.cluster.service("shop_db").spec
    assert (done.status, spec.task.container.args, spec.replicated.replicas) == (0, [], 1 if holds_files else 2)
    assert done.err.count("the rollback keeps one replica") == holds_files


@pytest.mark.parametrize("client", ["flota"])
def test_a_rollback_to_another_image_keeps_one_replica(swarm, send, flota):
    send("db: {image: 'db:1', deploy: {replicas: 2}}")
    send("db: {image: 'db:2', deploy: {replicas: 1}}")
    write_files(swarm, "shop_db")
    done = flota("stack", "rollback", "--to", "1", "--detach", "shop")
    spec = swarm.cluster.service("shop_db").spec
    assert (done.status, spec.task.container.image.partition("@")[0], spec.replicated.replicas) == (0, "db:1", 1)
    assert "the rollback keeps one replica" in done.err
    assert swarm.cluster.service("shop_db").went_back


@pytest.mark.parametrize("client", ["flota"])
@pytest.mark.parametrize("holds_files", [True, False])
def test_a_rollback_keeps_a_later_service_with_its_files(swarm, send, flota, holds_files):
    send("app: {image: app}")
    send("app: {image: app, command: new}, db: {image: db}")
    if holds_files:
        write_files(swarm, "shop_db")
    done = flota("stack", "rollback", "--to", "1", "--detach", "shop")
    assert (done.status, names(swarm)) == (0, ["app", "db"][: 1 + holds_files])
    assert not swarm.cluster.service("shop_app").spec.task.container.args
    assert ("flota service rm shop_db" in done.err) == holds_files


@pytest.mark.parametrize("client", ["flota"])
@pytest.mark.parametrize("holds_files", [True, False])
def test_an_abort_keeps_the_files(swarm, send, flota, holds_files):
    def release():
        return swarm.cluster.store.stacks.by_name("shop").release

    send("db: {image: db, deploy: {replicas: 2}}")
    send("db: {image: db, command: new, deploy: {replicas: 1}}, cache: {image: db}", "--on-failure", "rollback")
    for name in ("shop_db", "shop_cache") * holds_files:
        write_files(swarm, name)
    assert flota("stack", "abort", "--detach", "shop").status == 0
    swarm.until(lambda: all(member.restored or member.left for member in release().members))
    spec = swarm.cluster.service("shop_db").spec
    assert (spec.task.container.args, spec.replicated.replicas) == ([], 1 if holds_files else 2)
    assert ("cache" in names(swarm)) == holds_files


@pytest.mark.parametrize("client", ["flota"])
def test_a_moved_tag_blocks_no_deploy_for_the_code_in_a_web_root(swarm, send):
    def deploy(digit: str) -> Ran:
        return send(", ".join(f"{name}: {{image: 'site:1@sha256:{digit * 64}'}}" for name in ("blog", "db")))

    deploy("1")
    write_files(swarm, "shop_blog", "/var/www/html")
    write_files(swarm, "shop_db")
    done = deploy("2")
    assert (done.status, done.err.count("its tag has moved")) == (0, 1)
    assert [swarm.cluster.service(name).spec.task.container.image[-1] for name in ("shop_blog", "shop_db")] == [
        "1",
        "2",
    ]
