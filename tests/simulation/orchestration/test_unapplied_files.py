"""A deploy applies its files or fails, unless the stack's last revision had the same gap."""

import asyncio
import copy

import pytest

from flota.manager.controllers.stacks import planning
from flota.manager.controllers.stacks.history import revisions
from flota.manager.controllers.stacks.planning import state_of
from flota.manager.homes.preflight import external_volumes
from flota.manager.migrations.stack_records import adopt_revisions
from flota.rpc.errors import FailedPrecondition, FlotaError
from flota.stacks.records import as_config, pack, unpack
from flota.v1.backups_pb2 import BackupSnapshot, BackupStatus
from flota.v1.stack_pb2 import DeployInput, StackRevision, StoredRevision
from tests.simulation.orchestration.storage_plans import problems, report, swarm
from tests.simulation.scenes import on_virtual_time

pytestmark = pytest.mark.slow

EXTERNAL = "volumes: {data: {external: true, name: old}}"
MOUNT = "volumes: [data:/data]"


def file(keys="", top="", version=1):
    return f"{{services: {{db: {{image: 'app:{version}', {keys}}}}}, {top}}}"


# By name: the keys of the service and of the file, the refusal, and the problem's code.
GAPS = {
    "variable": ("environment: [A=$DB]", "", r"yml:1: the variable DB is not set.*\$\{NAME:-\}", "variable-unset"),
    "password": ("environment: ['PASSWORD=x$Kq7']", "", "in the value of .*PASSWORD is not set", "variable-unset"),
    "runtime": ("runtime: runsc", "", "cannot get the runtime runsc", "file-not-applied"),
    "key": ("mac_address: '02:42:ac:11:65:43'", "", r"mac_address \(db\) is not supported", "file-not-applied"),
    "seccomp": ("security_opt: ['seccomp:a.json']", "", "cannot read /none/a.json", "file-not-applied"),
    "internal": ("", "networks: {default: {internal: true}}", "shop_default .* become internal", "file-not-applied"),
    "encrypted": ("", "networks: {default: {driver_opts: {encrypted: ''}}}", "become encrypted", "file-not-applied"),
    "encrypt": ("", "networks: {default: {driver_opts: {encrypt: ''}}}", "unknown option encrypt", "file-not-applied"),
    "r0": ("volumes: ['data:/d:r0']", "volumes: {data: {}}", "/d of service db has an unknown", "file-not-applied"),
    "volume": (f"{MOUNT}, scale: 0", EXTERNAL, "external volume old exists on no node", "file-not-applied"),
}  # fmt: skip
each_gap = pytest.mark.parametrize(("keys", "top", "refusal", "code"), GAPS.values(), ids=GAPS)


async def deploy(world, text):
    await world.submit("ApplyStack", DeployInput(spec=world.servers.stack_of(text)))
    await asyncio.sleep(100)


async def deploy_as_0_10(world, text, monkeypatch):
    """Store the revision as 0.10.0 does: it refuses nothing, and has only warnings."""

    async def accept(*_):
        return ""

    spec = world.servers.stack_of(text)
    spec.ClearField("unapplied")
    spec.lists_unapplied = spec.lists_keys = False
    for key in ("runtime", "mac_address"):
        spec.warnings.extend([f"compose.yml:1: {key} (db) is ignored: the node decides"] * (key in text))
    if "seccomp" in text:
        spec.warnings[:] = ["compose.yml:1: security_opt: seccomp:a.json (db) is ignored: tasks have no such setting"]
    with monkeypatch.context() as patched:
        patched.setattr(planning._Planner, "_admit_files", accept)
        await world.submit("ApplyStack", DeployInput(spec=spec))
    await asyncio.sleep(100)


@each_gap
@on_virtual_time
async def test_a_new_gap_is_refused_before_anything_changes(keys, top, refusal, code):
    async with swarm() as world:
        await deploy(world, file())
        before = state_of(world.store, "shop")
        with pytest.raises(FailedPrecondition, match=f"{refusal}.*nothing of stack shop was changed") as refused:
            await deploy(world, file(keys, top, version=2))
        assert "Kq7" not in str(refused.value)
        assert (state_of(world.store, "shop"), len(revisions(world.store, "shop"))) == (before, 1)


@each_gap
@on_virtual_time
async def test_a_gap_of_the_last_revision_passes_and_is_a_problem_until_it_is_closed(
    keys, top, refusal, code, monkeypatch
):
    async with swarm() as world:
        await deploy(world, file())
        await deploy_as_0_10(world, file(keys, top, version=2), monkeypatch)
        # The first deploy changes nothing, and so only renews the revision.
        for version in (2, 3):
            await deploy(world, file(keys, top, version))
            assert len(await problems(world, code)) == 1
        await deploy(world, file(version=3))
        assert not await problems(world, code)
        with pytest.raises(FailedPrecondition, match=refusal):
            await deploy(world, file(keys, top, version=3))
        await world.submit("RollbackStack", DeployInput(revision=2))


@on_virtual_time
async def test_a_gap_of_a_stack_that_a_client_deploys_is_a_problem():
    async with swarm() as world:
        await deploy(world, file())
        revision = StackRevision(stack="shop", revision=2, unapplied={"runtime shop_db runsc": "no runsc"})
        config = as_config(StoredRevision(stack="shop", number=2, content=pack(revision)))
        config.id = "revision"

        def as_client_leaves_it(tx):
            tx.remove(tx.stack_revisions.by("stack", "shop")[0])
            tx.remove(tx.stacks.by_name("shop"))
            tx.create(config)

        await world.store.update(as_client_leaves_it)
        await adopt_revisions(world.store)
        assert len(await problems(world, "file-not-applied")) == 1


@on_virtual_time
async def test_one_old_gap_admits_no_other(monkeypatch):
    async with swarm() as world:
        await deploy_as_0_10(world, file("user: $OLD, runtime: runsc"), monkeypatch)
        with pytest.raises(FailedPrecondition, match=r"^compose.yml:1: the variable NEW is not set; set each"):
            await deploy(world, file("user: $OLD$NEW, runtime: runsc"))
        await deploy(world, file("user: $OLD, runtime: runsc"))
        with pytest.raises(FailedPrecondition, match="runtime kata"):
            await deploy(world, file("user: $OLD, runtime: kata"))


@pytest.mark.parametrize(
    ("source", "passes"), [("user: $WHO\nruntime: runsc", True), ("user: $$WHO ${WHO:-a} # $WHO runtime: runsc", False)]
)
@on_virtual_time
async def test_the_source_of_an_older_revision_shows_what_its_warnings_lack(source, passes):
    async with swarm() as world:
        await deploy(world, file())
        stored = copy.deepcopy(revisions(world.store, "shop")[0])
        revision = unpack(stored.content)
        revision.lists_unapplied = False
        stored.content, stored.compose.text = pack(revision), source
        await world.store.update(lambda tx: tx.update(stored))
        if passes:
            await deploy(world, file("user: $WHO, runtime: runsc"))
        else:
            with pytest.raises(FailedPrecondition, match=r"variable WHO.*runtime runsc"):
                await deploy(world, file("user: $WHO, runtime: runsc"))


@on_virtual_time
async def test_an_applied_file_is_no_problem():
    async with swarm() as world:
        await report(world, min(world.agents), "old")
        keys = f"environment: ['A=${{DB:-}}'], runtime: runc, security_opt: ['seccomp:unconfined'], {MOUNT}"
        for version in (1, 2):
            await deploy(world, file(keys, f"{EXTERNAL}, networks: {{default: {{internal: true}}}}", version))
        assert world.container("db").image.startswith("app:2")
        assert not await problems(world, "file-not-applied") + await problems(world, "variable-unset")


@pytest.mark.parametrize("why", ["slot", "node", "backup", "unreported"])
@on_virtual_time
async def test_an_external_volume_that_may_be_missing_is_no_typo(why):
    async def volumes_on(node_id, names):
        return ["old"] if why == "unreported" and node_id == max(world.agents) else []

    async with swarm() as world:
        world.operations.volumes_on = volumes_on
        if why == "backup":
            status = BackupStatus(id="status", target="far", volume="old", last=BackupSnapshot(id="1"))
            await world.store.update(lambda tx: tx.create(status))
        name = {"slot": "'old{{.Task.Slot}}'", "node": "'old{{.Node.ID}}'"}.get(why, "old")
        await deploy(world, file(MOUNT + ", deploy: {mode: global}" * (why == "node"), EXTERNAL.replace("old", name)))
        assert world.service("shop_db")


@on_virtual_time
async def test_a_global_service_needs_its_external_volume_on_one_node():
    async with swarm() as world:
        everywhere = file(f"{MOUNT}, deploy: {{mode: global}}", EXTERNAL)
        with pytest.raises(FailedPrecondition, match="old exists on no node"):
            await deploy(world, everywhere)
        await report(world, min(world.agents), "old")
        await deploy(world, everywhere)
        assert world.service("shop_db")


@pytest.mark.parametrize(("saved", "is_refused"), [("old", False), ("other", True)])
@on_virtual_time
async def test_a_backup_plan_excuses_only_a_volume_that_its_target_has(saved, is_refused):
    async def may_have_backup(name, target):
        return (name, target) == (saved, "far")

    async with swarm() as world:
        spec = world.servers.stack_of(file(f"{MOUNT}, x-flota: {{backups: [{{to: far}}]}}", EXTERNAL))
        verdict = await external_volumes.judge(spec.services, [], world.store, None, may_have_backup)
        assert ("old exists on no node" in verdict.refusal) == is_refused


@pytest.mark.parametrize("gap", ["runtime", "internal", "volume"])
@on_virtual_time
async def test_a_commit_with_a_new_gap_fails(gap):
    async with swarm() as world:
        await world.follow(file())
        await world.push(file(*GAPS[gap][:2]))
        assert (world.state, "nothing of stack shop was changed" in world.status.failure) == (("failed", "c1"), True)


@on_virtual_time
async def test_the_first_commit_may_have_the_unset_variables_of_the_last_deploy(monkeypatch):
    async with swarm() as world:
        await deploy_as_0_10(world, file("user: $OLD"), monkeypatch)
        await world.follow(file("user: $OLD", version=2))
        assert world.state == ("synced", "c1")
        assert len(await problems(world, "variable-unset")) == 1


@on_virtual_time
async def test_a_limit_that_was_ignored_waits_until_it_is_added_again():
    async with swarm() as world:
        spec = world.servers.stack_of(file())
        spec.lists_keys = False
        spec.warnings.append("compose.yml:1: cpu_quota (db) is ignored: use deploy.resources.limits.cpus")
        await world.submit("ApplyStack", DeployInput(spec=spec))
        await asyncio.sleep(100)
        for keys, nano_cpus, reported in (("cpu_quota: 50000", 0, 1),) * 2 + (("", 0, 0), ("cpu_quota: 50000", 5e8, 0)):
            await deploy(world, file(keys))
            running = state_of(world.store, "shop").services["shop_db"].spec
            assert running.task.resources.limits.nano_cpus == nano_cpus
            assert len(await problems(world, "file-not-applied")) == reported


async def deploy_with_command_of_0_11(world, *keys):
    """Deploy a file with these keys, which that command ignores. As with shipped files, it sends no source."""
    spec = world.servers.stack_of(file())
    spec.lists_keys = False
    spec.warnings.extend(f"compose.yml:1: {key} (db) is ignored: the node decides" for key in keys)
    await world.submit("ApplyStack", DeployInput(spec=spec))
    await asyncio.sleep(100)


async def deploy_with_leader_of_0_11(world):
    """That leader stores its own list in the newest revision, and keeps the fields that it does not know."""

    def replace_list(tx):
        stored = copy.deepcopy(revisions(tx, "shop")[0])
        revision = unpack(stored.content)
        revision.unapplied.clear()
        stored.content = pack(revision)
        tx.update(stored)

    await world.store.update(replace_list)


@pytest.mark.parametrize("deploy_unchanged", [deploy_with_leader_of_0_11, deploy_with_command_of_0_11])
@on_virtual_time
async def test_ignored_keys_stay_ignored_after_0_11_has_deployed_the_unchanged_file(deploy_unchanged):
    keys = "cpu_quota: 50000, mac_address: '02:42:ac:11:65:43'"

    async def limit_after(text):
        await deploy(world, text)
        return state_of(world.store, "shop").services["shop_db"].spec.task.resources.limits.nano_cpus

    async with swarm() as world:
        await deploy_with_command_of_0_11(world, "cpu_quota", "mac_address")
        for version in (2, 1):
            await limit_after(file(keys, version=version))
        await deploy_unchanged(world)
        assert len(revisions(world.store, "shop")) == 3
        assert await limit_after(file(keys)) == 0

        await deploy_unchanged(world)
        await limit_after(file())
        with pytest.raises(FlotaError, match="mac_address"):
            await limit_after(file(keys))
        assert await limit_after(file("cpu_quota: 50000")) == 5e8
