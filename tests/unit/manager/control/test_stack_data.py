"""What `stack rm --volumes` removes: the leader's decision, on real deploys and real volume directories."""

import pytest

from flota.manager.access.owners import caller_of
from flota.manager.controllers.stacks import history, lock
from flota.manager.controllers.stacks.admission import Submission
from flota.manager.controllers.stacks.planning import make_plan
from flota.manager.controllers.stacks.runner import Runner
from flota.manager.homes.placement.stack_volumes import matches
from flota.manager.operations.services.services import remove_service
from flota.manager.volumes.commands.stack_data import StackData
from flota.rpc.errors import FailedPrecondition, PermissionDenied, Unavailable
from flota.specs.access.ownership import SHARED, STACK
from flota.stacks.compose.loading import Source, load
from flota.stacks.records import KEPT
from flota.stacks.translation.objects import use_sources
from flota.stacks.translation.stack import translate
from flota.v1.objects_pb2 import Node
from flota.v1.stack_pb2 import DeployInput, RunOptions
from flota.v1.types_pb2 import Mount
from flota.v1.users_pb2 import Owner
from flota.worker.volumes import calls
from flota.worker.volumes.record import Volume
from flota.worker.volumes.store import Volumes
from tests.unit.manager.control.users import act_as, copy

CREATED = "2026-01-01T00:00:00+00:00"


def file(*volumes: str, secret: str = "") -> str:
    """A file whose one service mounts a volume for each definition."""
    mounts = ", ".join(f"'v{index}:/v{index}'" for index in range(len(volumes)))
    defined = ", ".join(f"v{index}: {{{text}}}" for index, text in enumerate(volumes))
    used, secrets = ("s", f"s: {{{secret}}}") if secret else ("", "")
    service = f"{{image: app, volumes: [{mounts}], secrets: [{used}]}}"
    return f"services: {{db: {service}}}\nvolumes: {{{defined}}}\nsecrets: {{{secrets}}}"


class World:
    """A leader and the volumes of the nodes w1 and w2. ben is an operator of shop."""

    def __init__(self, swarm, folder):
        self.swarm, self.store, self.down = swarm, swarm.store, set()
        self.workers = {name: calls.VolumeCalls() for name in ("w1", "w2")}
        for name, worker in self.workers.items():
            worker.volumes = Volumes(folder / name)

    async def ask(self, node_id, method, request, response_type):
        if node_id in self.down or node_id not in self.workers:
            raise Unavailable(f"node {node_id} is down")
        answer = await getattr(self.workers[node_id], method.rpartition("/")[2])(request, None)
        await self.report(node_id)
        return answer

    async def report(self, name):
        def change(tx):
            stored = tx.nodes.get(name)
            node = copy(stored) if stored else Node(id=name, description={"hostname": name})
            del node.description.volumes[:]
            node.description.volumes.extend(map(calls.described, self.workers[name].volumes.all()))
            (tx.update if stored else tx.create)(node)

        await self.store.update(change)

    async def put(self, *names, stack="shop", node="w1", copy_of=""):
        for name in names:
            volume = Volume(name, CREATED, {STACK: stack} if stack else {}, copy_of=copy_of)
            self.workers[node].volumes.create_files(volume)
        await self.report(node)

    async def run(self, stack, text=None, user=""):
        """Deploy `text`, or else remove the stack."""
        followers = lock.Followers(self.store, self.swarm.cluster.clock)
        with self.swarm.operations.begin(caller_of(Owner(user=user, serial="1"))) as op:
            call, id = "ApplyStack" if text else "RemoveStack", op.new_id()
            submission = Submission(self.store, op, followers, call, stack, id, RunOptions(detach=True))
            if text:
                spec = translate(load([Source("compose.yml", text)], "/none", {}, name=stack), stack).to_message()
                await submission.deploy(DeployInput(spec=spec, resolve_image="never"), "test")
            else:
                await submission.remove()
        await Runner(self.swarm.operations, id).run()
        assert not self.store.stack_runs.get(id).failure
        await self.store.update(lambda tx: tx.remove(tx.stack_runs.get(id)))
        await self.store.update(lambda tx: history.forget(tx, stack))

    async def remove_data(self, stack="shop", user="", dry_run=False):
        return await StackData(self.store, self, act_as(self.swarm, user), stack).remove(dry_run=dry_run)

    async def remove(self, stack="shop", user=""):
        await self.run(stack, user=user)
        return await self.remove_data(stack, user)

    def left(self):
        return {volume.name for worker in self.workers.values() for volume in worker.volumes.all()}


@pytest.fixture
def world(swarm, tmp_path):
    return World(swarm, tmp_path)


async def test_an_operator_removes_all_states_of_the_volumes_that_any_deploy_has_mounted(world):
    await world.run("shop", file("name: first"), "ben")
    await world.put("first")
    await world.swarm.do("ben", remove_service, "shop_db")
    for number in range(KEPT):
        await world.run("shop", file(f"name: unused{number}"), "ben")
    await world.run("shop", file("", "name: 'shop_slot-{{.Task.Slot}}'", "", secret="x-generate: true"), "ben")
    await world.put("shop_v0", "shop_v0.diverged-2", "shop_slot-1", "shop_slot-12")
    await world.put("shop_v2", stack="")
    await world.put("shop_v0.copy", node="w2", copy_of="home")
    before = world.left()
    planned = await world.remove_data(user="ben", dry_run=True)
    assert {one.name for one in planned.volumes} == before == world.left()
    with pytest.raises(FailedPrecondition, match="has services"):
        await world.remove_data()
    answer = await world.remove(user="ben")
    assert (answer, world.left()) == (planned, set())
    assert [one.name for one in answer.secrets] == ["shop_s"]
    assert history.is_forgotten(world.store, world.store.stacks.by_name("shop"))


async def test_what_is_not_the_stacks_alone_stays(world):
    names = ("shop_outside", "shop_later", "shop_shared", "shop_held", "borrowed", "shop_n-{{.Task.Slot}}")
    await world.run("shop", file("name: shop_later", secret="x-generate: true"))
    await world.put("shop_outside", "shop_later", "shop_shared", "shop_held", "shop_by-hand", "shop_n-restored")
    await world.put("shop_held.copy", node="w2", copy_of="home")
    await world.put("borrowed", "shop2_v0", "shop_v0", stack="shop2")
    await world.put("shop_n-2024", "shop_unrelated", stack="")
    definitions = (f"name: '{name}', external: {index < 2}" for index, name in enumerate(names))
    await world.run("shop", file(*definitions, secret="x-generate: true"))
    await world.run("blog", file("name: shop_shared, external: true", secret="name: shop_s, external: true"))
    await world.workers["w1"].volumes.hold("c" * 64, Mount(source="shop_held"))
    before = world.left()
    answer = await world.remove()
    assert (world.left(), list(answer.volumes), list(answer.secrets)) == (before, [], [])
    for reason in ("shop_later on w1 is kept: it is external", "service blog_db uses", "container ccc", "stack shop2"):
        assert any(reason in line for line in answer.kept), answer.kept
    await world.run("blog")
    assert [one.name for one in (await world.remove_data()).secrets] == ["shop_s"]
    assert before - world.left() == {"shop_shared"}


async def test_a_volume_without_a_stacks_label_stays_if_it_is_shared_or_has_another_stacks_name(world):
    world.workers["w1"].volumes.create_files(Volume("fixtures", CREATED, {SHARED: "shop"}))
    world.workers["w1"].volumes.create_files(Volume("shop_own", CREATED, {SHARED: "blog", STACK: "shop"}))
    await world.put("blog_dump", stack="")
    await world.run("blog", file())
    await world.run("shop", file("name: fixtures", "name: blog_dump", "name: shop_own"))
    assert len((await world.remove()).kept) == 2
    assert world.left() == {"fixtures", "blog_dump"}


async def test_a_generated_secret_that_became_external_stays(world):
    await world.run("shop", file(secret="x-generate: true"))
    await world.run("shop", file(secret="name: shop_s, external: true"))
    assert not (await world.remove()).secrets


@pytest.mark.parametrize(("existing", "is_warned"), [("x-generate: true", True), ("content: old", False), ("", False)])
async def test_a_take_over_is_warned_of_a_remaining_secret_with_another_value(world, existing, is_warned):
    await world.run("shop", file(secret=existing))
    project = load([Source("compose.yml", file(secret="x-generate: true, content: old"))], "/none", {}, name="shop")
    stack = translate(project, "shop")
    use_sources(stack.name, stack.secrets, project)
    with world.swarm.operations.begin(caller_of(Owner())) as op:
        planned = await make_plan(world.store, op, "shop", DeployInput(spec=stack.to_message(), resolve_image="never"))
    assert any("flota secret rm shop_s" in text for text in planned.warnings) == is_warned


async def test_an_operator_removes_nothing_that_was_made_outside_their_stack(world):
    await world.put("legacy", stack="")
    await world.run("shop", file("name: legacy"))
    with pytest.raises(PermissionDenied):
        await world.remove_data("shop2", "ben", dry_run=True)
    assert not (await world.remove(user="ben")).volumes
    await world.remove_data()
    assert not world.left()


async def test_a_node_that_is_down_is_named_and_the_removal_can_be_repeated(world):
    await world.run("shop", file(""))
    await world.put("shop_v0")
    await world.put("shop_v0.copy", node="w2", copy_of="home")
    world.down.add("w2")
    answer = await world.remove()
    assert [(one.node, one.error) for one in answer.volumes if one.error] == [("w2", "node w2 is down")]
    assert world.left() == {"shop_v0.copy"}
    world.down.clear()
    await world.remove()
    assert not world.left()


async def test_the_history_stands_in_for_the_record_that_an_earlier_release_did_not_keep(world):
    await world.run("shop", file("name: shop_old"))
    await world.put("shop_old", "shop_v0", "shop_outside")
    await world.run("shop", file("", "name: shop_outside, external: true"))
    stack = copy(world.store.stacks.by_name("shop"))
    stack.ClearField("mounts")
    await world.store.update(lambda tx: tx.update(stack))
    await world.remove()
    assert world.left() == {"shop_outside"}


def test_a_source_with_many_templates_is_matched_without_backtracking():
    assert matches("{{.Node.Hostname}}a" * 60, "a" * 200)
    assert not matches("{{.Node.Hostname}}a" * 60 + "b", "a" * 200)


@pytest.mark.parametrize(
    ("template", "mounted"),
    [(".Node.Hostname", "w2"), (".Node.ID", "n" * 25), (".Task.Name", "shop_db.1." + "t" * 25)],
)
async def test_a_restore_whose_name_only_resembles_a_template_stays(world, template, mounted):
    await world.run("shop", file("name: 'shop_data-{{" + template + "}}'"))
    await world.put("shop_data-monday")
    await world.put(f"shop_data-{mounted}", node="w2")
    answer = await world.remove()
    assert world.left() == {"shop_data-monday"}
    assert "flota volume rm shop_data-monday" in answer.kept[0]
