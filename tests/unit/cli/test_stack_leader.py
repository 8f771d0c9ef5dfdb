"""Stacks that the leader deploys: interrupted runs, the history, and users' rights."""

import asyncio
import copy
import json
from pathlib import Path

import pytest

from flota.client.logs import LineSink
from flota.client.session import connect
from flota.client.stacks import logs as stack_logs
from flota.manager.controllers.stacks import lock, loop, runner
from flota.rpc.errors import InvalidArgument, OutOfSequence, PermissionDenied, Unavailable, Undecided
from flota.stacks.translation.names import NAMESPACE
from flota.v1.control_pb2 import RemoveConfigRequest, UpdateServiceRequest
from flota.v1.logs_pb2 import LogOptions
from flota.v1.stack_pb2 import PlanStackRequest, StackRun
from flota.v1.users_pb2 import UserRole
from tests.unit.cli.conftest import Flota
from tests.unit.cli.daemon import Daemon
from tests.unit.cli.stack_calls import call, image, names, request
from tests.unit.manager.control.signatures import ONE, Registry, require
from tests.unit.worker.images.signing import SigningKey

WEB = "services: {{web: {{image: 'web:{0}', secrets: [key]}}}}\nsecrets: {{key: {{content: v{0}}}}}"
# Without workers, db never starts.
WAITING = "services: {db: {image: db}, web: {image: web, depends_on: [db]}}"


@pytest.fixture
def deploy(flota: Flota, tmp_path: Path):
    def run(text: str, *argv: str) -> list[str]:
        (tmp_path / "compose.yml").write_text(text)
        done = flota("stack", "deploy", "-d", *argv, "-c", str(tmp_path / "compose.yml"), "shop")
        assert (done.status, done.err) == (0, "")
        return done.lines

    return run


def until_run(daemon: Daemon, id: str, condition) -> StackRun:
    daemon.until(lambda: condition(daemon.cluster.store.stack_runs.get(id)))
    return daemon.cluster.store.stack_runs.get(id)


def set_user(daemon: Daemon, name: str, role: int | None, *stacks: str) -> None:
    cluster = copy.deepcopy(daemon.cluster.store.cluster)
    cluster.users.pop(name, None)
    if role is not None:
        cluster.users[name].serial, cluster.users[name].role = "1", role
        cluster.users[name].stacks.extend(stacks)
    daemon.run(daemon.cluster.put(cluster))


def test_only_an_admin_removes_a_revision_of_a_running_stack(swarm: Daemon, flota: Flota, deploy) -> None:
    deploy(WEB.format(1))
    set_user(swarm, "ci", UserRole.USER_ROLE_OPERATOR, "shop")
    oldest = RemoveConfigRequest(config_id=next(iter(swarm.cluster.store.stack_revisions)).id)
    with pytest.raises(PermissionDenied, match="a revision of the running stack shop needs the role admin"):
        call(swarm, "RemoveConfig", oldest, "ci")
    assert flota("stack", "rm", "-d", "shop").status == 0
    assert not names(swarm, "configs")
    assert not list(swarm.cluster.store.stack_revisions)


def test_a_waiting_run_locks_the_stack_only_while_a_client_follows_it(
    swarm: Daemon, deploy, monkeypatch: pytest.MonkeyPatch
) -> None:
    first = call(swarm, "ApplyStack", request(WAITING)).run_id
    until_run(swarm, first, lambda run: run.waiting)
    assert names(swarm, "configs") == [], "the lock is no object of its own"
    monkeypatch.setattr(lock, "_RECONNECT_SECONDS", 0)
    with swarm.control.followers.following(first), pytest.raises(OutOfSequence, match="root is deploying stack shop"):
        call(swarm, "ApplyStack", request(WAITING))
    assert deploy("services: {db: {image: 'db:2'}}")[0].startswith("Updating service shop_db")
    assert until_run(swarm, first, lambda run: run.finished).failure.endswith("waiting; shop_web is not deployed")
    assert (names(swarm, "services"), names(swarm, "configs")) == (["shop_db"], [])
    assert not list(swarm.cluster.store.stack_batches)


def test_a_superseded_revision_is_not_marked_as_converged(working: Daemon, flota: Flota, deploy) -> None:
    text = (
        "services: {web: {image: x, deploy: {update_config: {monitor: 0s}, placement: {constraints: [node.id==no]}}}}"
    )
    first = call(working, "ApplyStack", request(text)).run_id
    until_run(working, first, lambda run: run.waiting)
    deploy("services: {web: {image: y, deploy: {update_config: {monitor: 200ms}}}}")
    until_run(working, first, lambda run: run.finished)
    assert flota("stack", "history", "--format", "{{.Revision}} {{.Outcome}}", "shop").lines == [
        "2 ",
        "1 superseded by revision 2",
    ]


def history(flota: Flota) -> list[str]:
    return flota("stack", "history", "--no-trunc", "--format", "{{.Revision}}|{{.Changes}}|{{.Outcome}}", "shop").lines


def db_image(daemon: Daemon) -> str:
    return daemon.cluster.service("shop_db").spec.task.container.image


def test_a_rollback_undoes_a_partial_deploy_that_is_still_waiting(
    swarm: Daemon, flota: Flota, deploy, monkeypatch: pytest.MonkeyPatch
) -> None:
    deploy("services: {db: {image: 'db:1'}}")
    deploy("services: {db: {image: 'db:2'}}")
    until_run(swarm, call(swarm, "ApplyStack", request(WAITING)).run_id, lambda run: run.waiting)
    monkeypatch.setattr(lock, "_RECONNECT_SECONDS", 0)
    assert flota("stack", "rollback", "-d", "shop").status == 0
    assert db_image(swarm) == "db:2"
    assert history(flota)[0] == "4|1 service changed|"


def test_the_history_shows_an_incomplete_deploy(working: Daemon, flota: Flota, deploy) -> None:
    text = WAITING.replace("image: db", "image: db, deploy: {placement: {constraints: [node.id==no]}}")
    asked = request(text)
    asked.options.stall_timeout.FromMilliseconds(100)
    for _ in range(2):
        until_run(working, call(working, "ApplyStack", asked).run_id, lambda run: run.finished)
        (line,) = history(flota)
        assert line.startswith("1|1 service created, 1 network created|timed out after 100ms")
    deploy(text)
    assert history(flota) == ["2|1 service created|"], "no rollback returns to the incomplete revision"


def test_a_deploy_that_waits_adds_one_revision(swarm: Daemon, flota: Flota, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(lock, "_RECONNECT_SECONDS", 0)
    for text in (WAITING, WAITING.replace("image: db", "image: 'db:2'")):
        id = call(swarm, "ApplyStack", request(text)).run_id
        until_run(swarm, id, lambda run: run.waiting)
    assert history(flota) == ["2|1 service changed|"]
    swarm.work()
    until_run(swarm, id, lambda run: not run.exclusive)
    assert history(flota) == ["2|1 service changed, 1 service created|"]
    assert not any(each.incomplete for each in swarm.cluster.store.stack_revisions)


def test_a_deploy_that_fails_on_a_later_port_conflict_is_in_the_history(swarm: Daemon, flota: Flota) -> None:
    text = "services: {db: {image: db}, a: {image: a, depends_on: [db], ports: ['80:80']}}"
    id = call(swarm, "ApplyStack", request(text)).run_id
    until_run(swarm, id, lambda run: run.waiting)
    assert flota("service", "create", "-d", "--name", "other", "-p", "80:80", "x").status == 0
    swarm.work()
    failure = until_run(swarm, id, lambda run: run.finished).failure
    assert failure.endswith("; shop_a is not deployed")
    assert history(flota) == [f"1|1 service created, 1 network created|{failure}"]


def test_an_accepted_deploy_needs_no_registry_for_signatures(swarm: Daemon, monkeypatch: pytest.MonkeyPatch) -> None:
    key, registry = SigningKey(), Registry()
    registry.signed[ONE] = [key.sign(ONE)]
    swarm.operations.registry = registry
    swarm.run(require(swarm.cluster, example_com=key.public))
    id = call(swarm, "ApplyStack", request(WAITING.replace("image: web", "image: example.com/app"))).run_id
    until_run(swarm, id, lambda run: run.waiting)

    async def down(reference: str, auth: str) -> None:
        raise Unavailable("the registry does not answer")

    monkeypatch.setattr(registry, "signatures", down)
    swarm.work()
    assert not until_run(swarm, id, lambda run: not run.exclusive).failure
    assert image(swarm) == f"example.com/app:latest@{ONE}"


def test_redeploying_a_spec_written_by_docker_does_not_restart_tasks(
    swarm: Daemon, flota: Flota, deploy, tmp_path: Path
) -> None:
    text = "services: {web: {image: web, configs: [conf]}}\nconfigs: {conf: {content: x}}"
    deploy(text)
    service = copy.deepcopy(swarm.cluster.service("shop_web"))
    service.spec.task.ClearField("resources")
    service.spec.task.container.configs[0].file.name = "conf"
    update = UpdateServiceRequest(service_id=service.id, version=service.meta.version, spec=service.spec)
    call(swarm, "UpdateService", update)
    plan = json.loads(flota("stack", "diff", "--format", "json", "-c", str(tmp_path / "compose.yml"), "shop").out)
    (step,) = (each for each in plan["steps"] if each["kind"] == "service")
    assert (step["action"], step["restarts"]) == ("change", False)


def test_a_run_fails_when_its_user_is_removed(swarm: Daemon) -> None:
    set_user(swarm, "ci", UserRole.USER_ROLE_OPERATOR, "shop")
    id = call(swarm, "ApplyStack", request(WAITING), "ci").run_id
    until_run(swarm, id, lambda run: run.waiting)
    set_user(swarm, "ci", None)
    swarm.work()
    assert until_run(swarm, id, lambda run: run.finished).failure.startswith("user ci was removed")
    assert names(swarm, "services") == ["shop_db"]


@pytest.mark.parametrize(("role", "stacks"), [(UserRole.USER_ROLE_VIEWER, []), (UserRole.USER_ROLE_OPERATOR, ["blog"])])
def test_a_plan_does_not_let_unauthorized_users_guess_a_secret(
    swarm: Daemon, deploy, role: int, stacks: list[str]
) -> None:
    deploy(WEB.format(1))
    set_user(swarm, "other", role, *stacks)
    asked = request(WEB.format(1))
    with pytest.raises(PermissionDenied):
        call(swarm, "PlanStack", PlanStackRequest(name="shop", input=asked.input), "other")
    # A wrong digest is not reported, or it would confirm a guess too.
    asked.plan_digest = "wrong"
    with pytest.raises(PermissionDenied):
        call(swarm, "ApplyStack", asked, "other")


def test_objects_of_another_stack_are_refused(swarm: Daemon) -> None:
    asked = request(WEB.format(1))
    asked.input.spec.secrets[0].annotations.labels[NAMESPACE] = "blog"
    with pytest.raises(InvalidArgument, match=f"secret shop_key: it needs the label {NAMESPACE}=shop"):
        call(swarm, "ApplyStack", asked)


def test_each_change_is_applied_once_when_commit_results_are_lost(
    swarm: Daemon, monkeypatch: pytest.MonkeyPatch
) -> None:
    store = swarm.cluster.store
    propose = store._proposer.propose

    async def lossy(data: bytes) -> object:
        running = any(not run.finished for run in store.stack_runs)
        result = await propose(data)
        if running:
            raise Undecided("the leader was lost")
        return result

    monkeypatch.setattr(runner, "_MAX_CHANGES", 1)
    monkeypatch.setattr(runner, "RETRY_DELAY", 0)
    monkeypatch.setattr(store._proposer, "propose", lossy)
    asked = request(WEB.format(1))
    asked.options.detach = True
    run = until_run(swarm, call(swarm, "ApplyStack", asked).run_id, lambda run: run.finished)
    assert not run.failure
    assert [event.counts_as for event in run.events] == ["network created", "secret created", "service created"]
    assert [each.number for each in store.stack_revisions] == [1]


@pytest.mark.slow
def test_a_stack_may_be_larger_than_a_raft_entry(swarm: Daemon, deploy, tmp_path: Path) -> None:
    (tmp_path / "big").write_bytes(b"x" * 900_000)
    configs = "configs:\n" + "".join(f"  c{number}: {{file: big}}\n" for number in range(3))
    service = f"{{image: 'x:VERSION', environment: {{A: {'a' * 20_000}}}}}"
    text = configs + "services:\n" + "".join(f"  s{number}: {service}\n" for number in range(45))
    for version in "12":
        deploy(text.replace("VERSION", version))
        assert [each.spec.task.container.image for each in swarm.cluster.store.services] == [f"x:{version}"] * 45
    assert len(names(swarm, "configs")) == 3


def test_a_removed_stack_leaves_no_records(
    swarm: Daemon, flota: Flota, deploy, monkeypatch: pytest.MonkeyPatch
) -> None:
    deploy(WEB.format(1))
    assert flota("stack", "rm", "shop").status == 0
    monkeypatch.setattr(loop, "KEEP_SECONDS", 0)
    swarm.restart_stack_controller()
    store = swarm.cluster.store
    swarm.until(lambda: not [*store.stacks, *store.stack_runs, *store.stack_batches, *store.stack_revisions])


def test_logs_select_all_services_and_follow_later_ones(
    swarm: Daemon, flota: Flota, deploy, monkeypatch: pytest.MonkeyPatch
) -> None:
    assert flota("stack", "logs", "shop").err == "flota: nothing found in stack: shop. To list them: flota stack ls\n"
    deploy("services: {a: {image: x}, b: {image: x}}")
    assert flota("service", "create", "-d", "--name", "other", "x").status == 0
    assert flota("stack", "logs", "--tail", "3", "shop").status == 0
    ids = {swarm.cluster.service(f"shop_{name}").id for name in "ab"}
    assert set(swarm.logs.requests.pop().selector.service_ids) == ids

    class Sink(LineSink):
        async def show_line(self, message, data) -> None:
            pass

    async def follow() -> None:
        async with connect(swarm.host) as session:
            options = LogOptions(follow=True, tail=3)
            following = asyncio.create_task(stack_logs.follow_stack(session, "shop", ids, options, Sink))
            for text in ("", "services: {c: {image: x}}"):
                if text:
                    await asyncio.to_thread(call, swarm, "ApplyStack", request(text))
                assert await asyncio.to_thread(swarm.logs.subscribed.wait, 30)
                swarm.logs.subscribed.clear()
            following.cancel()
            await asyncio.wait([following])

    swarm.logs.subscribed.clear()
    monkeypatch.setattr(stack_logs, "_POLL_SECONDS", 0.02)
    asyncio.run(follow())
    later = swarm.logs.requests[1]
    assert list(later.selector.service_ids) == [swarm.cluster.service("shop_c").id]
    assert not later.options.HasField("tail"), "all of its lines are new"
