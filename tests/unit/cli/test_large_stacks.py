"""Stacks that exceed the limit of a request or of a transaction, and what releases before 0.12.0 did with those."""

import asyncio
import copy
import hashlib
import json
import random
from pathlib import Path

import pytest

from flota.client.stacks import sending
from flota.manager.access.owners import caller_of
from flota.manager.control import stack_uploads
from flota.manager.controllers.stacks import planning
from flota.manager.migrations import migrate
from flota.manager.store import LocalProposer
from flota.manager.store import store as storing
from flota.rpc.auth.callers import set_caller
from flota.rpc.channels import local_channel
from flota.rpc.errors import InvalidArgument, ResourceExhausted
from flota.stacks.plan import Change, DeployPlan, Step
from flota.v1.control_pb2_grpc import ControlStub
from flota.v1.stack_pb2 import ApplyStackRequest, GetStackRequest
from flota.v1.users_pb2 import Owner
from tests.unit.cli.stack_calls import call, image, names, request
from tests.unit.cli.stacks import deploy, write

SNAPSHOT = Path(__file__).parents[2] / "released/0.11.0/large-stack.snapshot"


def services(count, body="image: web"):
    return f"x-body: &body {{{body}}}\nservices:\n" + "".join(f"  s{number}: *body\n" for number in range(count))


@pytest.fixture
def in_parts(monkeypatch):
    monkeypatch.setattr(sending, "_MAX_REQUEST_BYTES", 0)
    monkeypatch.setattr(sending, "_PART_BYTES", 300)


def test_the_revisions_that_0_11_0_kept_in_configs_are_adopted(swarm, flota, tmp_path):
    store = swarm.cluster.store

    async def upgrade():
        store.restore([SNAPSHOT.read_bytes()], 100)
        LocalProposer(store)
        assert names(swarm, "configs") == ["shop.deploying", "shop.revision.2", "shop.revision.3"]
        await migrate(store)

    swarm.run(upgrade())
    swarm.restart_stack_controller()
    assert not names(swarm, "configs")
    assert flota("stack", "history", "-q", "shop").lines == ["3", "2", "1"]
    same = write(tmp_path, "services: {web: {image: 'web:3', secrets: [key]}}\nsecrets: {key: {content: v3}}")
    assert deploy(flota, same, "--plan").status == 0
    assert flota("stack", "rollback", "-d", "shop").status == 0
    [secret] = swarm.cluster.service("shop_web").spec.task.container.secrets
    assert (image(swarm), secret.secret_name) == ("web:2", "shop_key.2")
    assert flota("stack", "history", "-q", "shop").lines == ["4", "3", "2", "1"]


@pytest.mark.usefixtures("in_parts")
def test_a_stack_in_parts_is_planned_and_deployed_whole(swarm, flota, tmp_path, monkeypatch):
    file = write(tmp_path, services(5, "image: web, secrets: [k]") + "secrets: {k: {content: x}}")
    assert deploy(flota, file, "--plan").lines[0] == "Stack shop: 7 to create"
    with monkeypatch.context() as small:
        small.setattr(stack_uploads, "MAX_REQUEST_BYTES", 500)
        assert "stack shop has more than" in deploy(flota, file, "-d").err
        assert not list(swarm.cluster.store.stack_runs)
    assert deploy(flota, file, "-d").status == 0
    assert (len(names(swarm, "services")), names(swarm, "secrets")) == (5, ["shop_k"])


@pytest.mark.usefixtures("in_parts")
def test_a_stream_that_ends_early_deploys_nothing(swarm):
    async def without_last(parts: list[ApplyStackRequest]):
        for part in parts[:-1]:
            yield part

    with pytest.raises(InvalidArgument, match="later parts"):
        call(swarm, "ApplyStackInParts", without_last(sending._split(request(services(5)))))
    assert not list(swarm.cluster.store.stack_runs)


@pytest.mark.usefixtures("in_parts")
def test_uploads_share_one_limit_and_return_their_share_however_they_end(monkeypatch):
    uploads, whole = stack_uploads.Uploads(), request(services(5))
    monkeypatch.setattr(stack_uploads, "MAX_REQUEST_BYTES", whole.ByteSize() * 3 // 2)

    def upload(stalls=False):
        first, *later = sending._split(copy.deepcopy(whole))

        async def parts():
            for part in later:
                yield part
            if stalls:
                await asyncio.Event().wait()

        return uploads.completed(first, parts())

    async def run():
        set_caller(caller_of(Owner()))
        async with upload():
            with pytest.raises(ResourceExhausted, match="other large stacks"):
                await upload().__aenter__()
        with monkeypatch.context() as slow:
            slow.setattr(stack_uploads, "_UPLOAD_TIMEOUT", 0)
            with pytest.raises(InvalidArgument, match="has not arrived within"):
                await upload().__aenter__()
        monkeypatch.setattr(stack_uploads, "_PART_TIMEOUT", 0)
        with pytest.raises(InvalidArgument, match="no part"):
            await upload(stalls=True).__aenter__()
        async with upload():
            monkeypatch.setattr(stack_uploads, "MAX_OBJECTS", 3)
        with pytest.raises(ResourceExhausted, match="3 objects"):
            await upload().__aenter__()

    asyncio.run(run())


@pytest.mark.usefixtures("in_parts")
def test_the_first_part_has_neither_locations_nor_additions():
    whole = request(services(20, "image: web, links: [db]") + "  db: {image: db}")
    whole.input.spec.additions["shop_db"].keys.append("links")
    first, *later = sending._split(copy.deepcopy(whole))
    assert (len(first.input.spec.locations), len(first.input.spec.additions)) == (0, 0)
    for part in later:
        first.input.spec.MergeFrom(part.input.spec)
    assert first.input.spec == whole.input.spec


def test_a_plan_names_the_changed_configs_whose_text_it_has_no_room_for(swarm, flota, tmp_path, monkeypatch):
    monkeypatch.setattr("flota.stacks.plan._MAX_SHOWN_CONTENT", 10)
    text = services(1, "image: web, configs: [a, b]") + "configs: {a: {content: a-NEW}, b: {content: b-NEW}}"
    assert deploy(flota, write(tmp_path, text.replace("NEW", "old")), "-d").status == 0
    shown = "\n".join(deploy(flota, write(tmp_path, text), "--plan").lines)
    assert ("a-NEW" in shown, "b-NEW" in shown, "shop_b.2 is made of it" in shown) == (True, False, True)
    assert deploy(flota, write(tmp_path, text), "-d").status == 0
    assert swarm.cluster.store.configs.by_name("shop_b.2").spec.data == b"b-NEW"


@pytest.mark.parametrize("count", [0, 1, 2])
def test_a_plans_digest_is_that_of_0_11_0(count):
    steps = (Step("service", "é", "change", (Change("image", None, "x"),)),) * count
    whole = json.dumps([["service", "é", "change", "", [["image", None, "x"]]]] * count)
    assert DeployPlan("shop", steps).digest == hashlib.sha256(whole.encode()).hexdigest()


def test_a_history_in_parts_equals_the_whole_one(swarm, flota, tmp_path, monkeypatch):
    for count in (1, 2):
        assert deploy(flota, write(tmp_path, services(count)), "-d").status == 0

    async def ask():
        async with local_channel(f"unix://{tmp_path}/flota.sock") as channel:
            request = GetStackRequest(name="shop", with_revisions=True, with_source=True)
            return await ControlStub(channel).GetStack(request)

    whole = asyncio.run(ask())
    assert [revision.HasField("compose") for revision in whole.revisions] == [True, False]
    monkeypatch.setattr("flota.manager.control.stacks._LARGE_REVISION", 0)
    assert asyncio.run(ask()) == whole


def test_records_that_exceed_an_entry_are_stored_in_parts(swarm, flota, tmp_path, monkeypatch):
    for name, size in (("MAX_TRANSACTION_BYTES", 40_000), ("_MAX_ENTRY_BYTES", 40_000), ("_PART_BYTES", 10_000)):
        monkeypatch.setattr(storing, name, size)
    store, sizes = swarm.cluster.store, []
    apply = store.apply
    monkeypatch.setattr(store, "apply", lambda index, data: sizes.append(len(data)) or apply(index, data))
    for version in "12":
        values = [random.Random(number).randbytes(2000).hex() for number in range(24)]
        lines = (f"  s{n}: {{image: 'x:{version}', environment: {{A: v{value}}}}}\n" for n, value in enumerate(values))
        done = deploy(flota, write(tmp_path, "services:\n" + "".join(lines)), "-d")
        assert (done.status, done.err) == (0, "")
    assert flota("stack", "rollback", "-d", "shop").status == 0
    assert {service.spec.task.container.image for service in store.services} == {"x:1"}
    assert max(sizes) <= 40_000 < min(len(revision.content) for revision in store.stack_revisions)
    assert not list(store.stack_batches)


def test_specs_that_no_revision_could_hold_are_refused(swarm, flota, tmp_path, monkeypatch):
    monkeypatch.setattr(planning, "MAX_SPEC_BYTES", 1000)
    assert "split the stack" in deploy(flota, write(tmp_path, services(20)), "-d").err
    assert not list(swarm.cluster.store.stack_runs)
    assert deploy(flota, write(tmp_path, services(1)), "-d").status == 0


@pytest.mark.slow
def test_a_revision_may_be_larger_than_a_config(swarm, flota, tmp_path):
    # The copies of this value have 2.4 MB.
    value = random.Random(1).randbytes(50_000).hex()
    for version in "12":
        done = deploy(flota, write(tmp_path, services(24, f"image: 'x:{version}', environment: {{A: v{value}}}")), "-d")
        assert (done.status, done.err) == (0, "")
    assert flota("stack", "rollback", "-d", "shop").status == 0
    assert {service.spec.task.container.image for service in swarm.cluster.store.services} == {"x:1"}
