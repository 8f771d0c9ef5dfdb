"""Rolling reboots on virtual time. reboots.py checks throughout that nodes go one at a time and keep the quorum."""

import asyncio
import inspect

import pytest

from flota.manager.cluster.bootstrap import begin_anew
from flota.rpc.errors import FailedPrecondition
from flota.v1.reboots_pb2 import CancelRebootsRequest, PlannedTask
from flota.v1.types_pb2 import NodeAvailability, NodeState, TaskState
from tests.examples import soak
from tests.simulation.orchestration.clocks import LeadersClock
from tests.simulation.orchestration.reboots import Fleet
from tests.simulation.orchestration.seeds import seeds
from tests.simulation.orchestration.web import Fewest, web
from tests.simulation.scenes import on_virtual_time
from tests.simulation.virtual_time import run
from tests.unit.manager.problems.support import found

pytestmark = pytest.mark.slow

ALL = ("w1", "w2", "m2", "m3", "m1")
STEPS = ("checking", "moving", "rebooting", "returning")
ACTIVE, DRAIN = NodeAvailability.NODE_AVAILABILITY_ACTIVE, NodeAvailability.NODE_AVAILABILITY_DRAIN
DAY = 86400


def story(**swarm):
    """Runs the test on virtual time, and gives it a swarm as its first argument."""

    def decorate(test):
        async def play(**arguments):
            async with Fleet(1).swarm(**swarm) as fleet:
                await test(fleet, **arguments)

        def wrapper(**arguments):
            run(play(**arguments))

        wrapper.__signature__ = inspect.Signature(list(inspect.signature(test).parameters.values())[1:])
        return wrapper

    return decorate


def large(replicas=1, name="large", cpus=2):
    spec = web(replicas, name, start_first=True)
    spec.task.resources.reservations.nano_cpus = cpus * 10**9
    return spec


async def problems(fleet):
    return {(one.code, one.name): one for one in await found(fleet.store, fleet.clock.now(), members=fleet.members)}


async def open_window(fleet, cron="0 3 * * *"):
    await fleet.configure(lambda spec: setattr(spec.reboot_window, "cron", cron))


@pytest.mark.parametrize("seed", seeds(4))
def test_all_nodes_reboot_in_turn_while_leaders_die_and_clocks_step(seed):
    async def play():
        async with Fleet(seed).swarm() as fleet:
            site, db = await fleet.deploy(web(3, start_first=True)), await fleet.database("w2")
            agent = web(name="agent")
            getattr(agent, "global").SetInParent()
            agent = await fleet.deploy(agent)
            fleet.ledger.latency, fleet.ledger.fails = (0.001, 0.05), 0.05
            clock, watch = LeadersClock(fleet), Fewest(fleet, site)

            async def disturb():
                while True:
                    await asyncio.sleep(fleet.rng.uniform(1, 90))
                    step = fleet.rng.choice([0, 0, -DAY, DAY, 3600, -3600])
                    await fleet.rng.choice([clock.step, clock.fail_over])(step)

            fleet._agent_tasks.append(fleet._group.create_task(disturb()))
            await fleet.request(*ALL)
            await fleet.until(watch(lambda: fleet.phase("m1") == "done"), within=3 * 3600)
            assert fleet.told == list(ALL)
            assert watch.fewest == 3
            assert (fleet.places(db), len(fleet.up(agent))) == ({"w2": 1}, 5)

    run(play())


@pytest.mark.parametrize("name", ["w1", "m1"])
@pytest.mark.parametrize("step", STEPS)
@story()
async def test_a_new_leader_continues_each_step_and_reboots_the_node_once(fleet, name, step):
    site = await fleet.deploy(web(5, start_first=True))
    watch = Fewest(fleet, site)
    await fleet.request(name, "w2")
    await fleet.until(watch(lambda: fleet.phase(name) == step), within=3600)
    fleet.stop_leader()
    await asyncio.sleep(1)
    fleet.start_leader()
    await fleet.until(watch(lambda: fleet.phase("w2") == "done"), within=3600)
    assert (fleet.told, fleet.phase(name), watch.fewest) == ([name, "w2"], "done", 5)
    assert all(node.spec.availability == ACTIVE for node in fleet.store.nodes)


@story()
async def test_a_manager_is_not_rebooted_while_the_former_leader_is_down(fleet):
    await fleet.request("m3")
    await fleet.until(lambda: fleet.phase("m3") == "rebooting")
    fleet.stop_leader()
    await fleet.kill(fleet.ids["m1"])
    fleet.elect()
    fleet.start_leader()
    await asyncio.sleep(300)
    assert not fleet.told
    assert "the quorum would be lost" in fleet.node("m3").reboot.message
    await fleet.boot("m1")
    await fleet.until_idle()
    assert (fleet.told, fleet.phase("m3")) == (["m3"], "done")


@story()
async def test_a_node_that_never_returns_stops_the_queue_and_is_reported(fleet):
    fleet.never_returns.add("w1")
    await fleet.require_reboot("w2")
    await fleet.request("w1", "w2")
    await open_window(fleet, "@hourly")
    await fleet.until(lambda: fleet.phase("w1") == "failed", within=1000)
    await asyncio.sleep(3600)
    await fleet.kill_leader()
    await asyncio.sleep(3600)
    assert fleet.told == ["w1"]
    assert fleet.node("w2").reboot.message == "the reboot of w1 has failed"
    assert "after 15m0s, it has not come back" in (await problems(fleet))["reboot-failed", "w1"].text
    with pytest.raises(FailedPrecondition, match="the reboot of w1 has failed"):
        await fleet.request("w2")

    await open_window(fleet, "")
    await fleet.boot("w1")
    await fleet.until(lambda: fleet.phase("w1") == "done")
    await asyncio.sleep(3600)
    assert fleet.told == ["w1"]
    assert ("reboot-failed", "w1") not in await problems(fleet)


@pytest.mark.parametrize("when", ["rebooting", "failed"])
@story()
async def test_a_removed_node_does_not_block_the_queue(fleet, when):
    fleet.never_returns.add("w1")
    await fleet.request("w1")
    await fleet.until(lambda: fleet.phase("w1") == when and not fleet.agents[fleet.ids["w1"]].alive, within=1000)
    await fleet.store.update(lambda tx: tx.remove(fleet.node("w1")))
    fleet.away.clear()
    await fleet.request("w2")
    await fleet.until_idle()
    assert fleet.phase("w2") == "done"


@pytest.mark.parametrize(
    ("fault", "why"), [("command_fails", "no permission"), ("ignores_command", "it has not shut down")]
)
@story()
async def test_a_node_that_does_not_reboot_takes_tasks_again_and_can_be_retried(fleet, fault, why):
    getattr(fleet, fault).add("w1")
    db = await fleet.database("w1")
    [before] = fleet.up(db)
    await fleet.request("w1", "w2")
    await fleet.until_idle()
    assert (fleet.phase("w1"), fleet.phase("w2"), fleet.up(db)[0].id) == ("failed", "skipped", before.id)
    assert why in fleet.node("w1").reboot.message
    assert fleet.places(await fleet.deploy(web(1), on="w1")) == {"w1": 1}
    getattr(fleet, fault).clear()
    await fleet.request("w2", "w1")
    await fleet.until_idle()
    assert fleet.told[-2:] == ["w1", "w2"]


@story()
async def test_repeating_a_request_does_not_skip_the_node_that_has_not_returned(fleet):
    fleet.never_returns.add("w1")
    await fleet.request("w1", "w2", skip_refused=True)
    await fleet.until_idle()
    with pytest.raises(FailedPrecondition, match=r"the reboot of w1 has failed .* --cancel w1"):
        await fleet.request("w1", "w2", skip_refused=True)


@pytest.mark.parametrize("goes_down", [False, True])
@story()
async def test_a_retry_that_does_not_pass_the_check_stops_the_queue_again(fleet, goes_down):
    fleet.ignores_command.add("w1")
    await fleet.request("w1")
    await fleet.until_idle()
    fleet.open_calls[fleet.ids["w1"]] = ["/flota.v1.NodeBackups/SaveVolume"]
    await fleet.request("w1", "w2")
    if goes_down:
        await fleet.kill(fleet.ids["w1"])
    await fleet.until_idle()
    assert (fleet.told, fleet.phase("w1"), fleet.phase("w2")) == (["w1"], "failed", "skipped")


@story()
async def test_a_retry_still_waits_for_the_tasks_that_the_first_attempt_has_stopped(fleet):
    site = await fleet.deploy(web(2))
    names = list(fleet.places(site))
    await fleet.request(*names)
    await fleet.until(lambda: len(fleet.up(site)) == 1)
    fleet.faults.refuses = 1.0
    await fleet.until_idle()
    await fleet.request(*names, skip_refused=True)
    await fleet.until_idle()
    assert (fleet.told, fleet.node(names[0]).reboot.message) == ([], "after 15m0s, service web has 1 of 2 ready tasks")
    fleet.faults.refuses = 0.0
    await fleet.request(*names)
    await fleet.until_idle()
    assert fleet.told == names


@story()
async def test_a_stuck_move_fails_the_reboot_and_the_task_keeps_running(fleet):
    site = await fleet.deploy(web(1, start_first=True), on="w1")
    [before] = fleet.up(site)
    # New tasks take a day to start.
    fleet.faults.step = DAY, DAY
    await fleet.request("w1", "w2")
    await fleet.until_idle()
    assert (fleet.told, fleet.node("w1").reboot.message) == ([], "after 15m0s, web.1 has not left it")
    assert [task.id for task in fleet.up(site)] == [before.id]
    await fleet.control.CancelReboots(CancelRebootsRequest(node_ids=["w1"]), None)
    await fleet.remove(site)
    await fleet.request("w2")
    await fleet.until_idle()
    assert fleet.told == ["w2"]


@story()
async def test_slow_moves_keep_their_pace_and_do_not_time_out(fleet):
    spec = web(4, start_first=True)
    spec.update.delay.seconds = 600
    await fleet.deploy(spec, on="w1")
    began = fleet.clock.now()
    await fleet.request("w1")
    await fleet.until(lambda: fleet.phase("w1") not in ("queued", "checking", "moving"), within=7200)
    assert (fleet.phase("w1"), fleet.clock.now() - began >= 1800) == ("rebooting", True)


@story()
async def test_a_drain_by_an_admin_outlasts_the_reboot(fleet):
    await fleet.request("w1")
    await fleet.until(lambda: fleet.phase("w1") == "rebooting")
    await fleet.set_availability(fleet.ids["w1"], DRAIN)
    await fleet.until_idle()
    assert (fleet.phase("w1"), fleet.node("w1").spec.availability) == ("done", DRAIN)


@story()
async def test_a_database_runs_until_the_shutdown_even_if_it_crashes_before(fleet):
    db, spec = await fleet.database("w1"), web(2, start_first=True)
    spec.update.delay.seconds = 300
    await fleet.deploy(spec, on="w1")
    await fleet.request("w1")
    await fleet.until(lambda: fleet.phase("w1") == "moving")
    [first], agent = fleet.up(db), fleet.agents[fleet.ids["w1"]]
    agent.running.discard(first.id)
    await agent.report(first.id, TaskState.TASK_STATE_FAILED, "crashed")
    await fleet.until(lambda: fleet.places(db) == {"w1": 1}, within=60)
    await fleet.until(lambda: fleet.phase("w1") == "rebooting", within=600)
    assert fleet.places(db) == {"w1": 1}


@story()
async def test_the_next_reboot_waits_for_the_previous_nodes_database(fleet):
    await fleet.database("w1")
    await fleet.request("w1", "w2")
    await fleet.until(lambda: fleet.phase("w1") == "rebooting")
    fleet.faults.refuses = 1.0
    await fleet.until_idle()
    assert (fleet.told, fleet.node("w1").reboot.message) == (["w1"], "service db has 0 of 1 ready tasks")


@story(managers=1, workers=2, cpus=2)
async def test_a_node_is_not_rebooted_while_its_tasks_fit_nowhere_else(fleet):
    service = await fleet.deploy(large(3))
    [task] = (await fleet.plan("w1")).tasks
    assert (task.outcome, "insufficient resources on 2 nodes" in task.reason) == (PlannedTask.OUTCOME_NO_ROOM, True)
    await fleet.request("w1", "w2")
    await fleet.until(lambda: fleet.phase("w2") == "checking", within=1000)
    assert (fleet.phase("w1"), len(fleet.tasks(service))) == ("skipped", 3)
    await fleet.add_node(cpus=2)
    await fleet.until_idle()
    assert fleet.told == ["w2"]


@story()
async def test_a_reboot_waits_for_a_backup_and_for_an_update(fleet):
    spec = web(5, start_first=True)
    spec.update.delay.seconds = 60
    site = await fleet.deploy(spec)
    fleet.open_calls[fleet.ids["w1"]] = ["/flota.v1.NodeBackups/SaveVolume"]
    await fleet.request("w1")
    await asyncio.sleep(60)
    assert fleet.node("w1").reboot.message == "a backup or restore is running there"
    await fleet.update(site, lambda spec: spec.task.container.env.append("A=1"))
    await fleet.until(lambda: fleet.store.services.get(site).HasField("update_status"))
    fleet.open_calls.clear()
    await asyncio.sleep(30)
    assert (fleet.phase("w1"), fleet.node("w1").reboot.message) == ("checking", "service web is being updated")
    await fleet.until_idle()
    assert fleet.told == ["w1"]


@story(managers=1)
async def test_a_restored_swarm_does_not_continue_its_queue(fleet):
    fleet.stop_leader()
    await fleet.request("w1", "w2")
    await fleet.store.update(lambda tx: begin_anew(tx, fleet.ids["m1"]))
    fleet.start_leader()
    await fleet.until_idle()
    assert (fleet.told, {fleet.phase("w1"), fleet.phase("w2")}) == ([], {"failed", "skipped"})


@story()
async def test_a_request_that_is_too_large_for_one_transaction_keeps_its_order(fleet):
    for id in fleet.ids.values():
        await fleet.change_node(id, lambda node: node.spec.annotations.labels.update(large="x" * 400_000))
    await fleet.request(*ALL)
    await fleet.until_idle()
    assert fleet.told == list(ALL)


@story()
async def test_a_node_that_has_booted_meanwhile_is_not_rebooted_again(fleet):
    await fleet.request("w1", "w2")
    await fleet.kill(fleet.ids["w2"])
    await fleet.boot("w2")
    await fleet.until_idle()
    assert (fleet.told, fleet.phase("w2")) == (["w1"], "done")


@story()
async def test_the_window_reboots_nodes_that_require_it_but_skips_database_nodes(fleet):
    await fleet.database("w1")
    await fleet.database("w2", "cache", allow_downtime=True)
    await fleet.require_reboot("m1", "m2", "w1", "w2")
    await asyncio.sleep((12 * 3600 - fleet.clock.now()) % DAY)
    await open_window(fleet)
    await asyncio.sleep(15 * 3600 - 10)
    assert not fleet.told
    await asyncio.sleep(3600)
    assert fleet.told == ["w2", "m2", "m1"]
    assert "db.1 would be down" in (await problems(fleet))["reboot-required", "w1"].text
    [record] = [record for page in fleet.store.audits for record in page.records]
    assert (record.who, record.call, record.subject) == ("leader", "RebootNodes", "w1, w2, m2, m1")


@story()
async def test_the_window_skips_the_node_with_the_only_task_of_a_global_service(fleet):
    everywhere, pinned = web(name="agent"), web(name="proxy")
    pinned.task.placement.constraints.append("node.hostname==w1")
    for spec in (everywhere, pinned):
        getattr(spec, "global").SetInParent()
        await fleet.create(spec)
    await asyncio.sleep(60)
    await fleet.require_reboot("w1", "w2")
    await open_window(fleet, "@hourly")
    await asyncio.sleep(3 * 3600)
    assert fleet.told == ["w2"]
    assert "proxy would be down" in fleet.node("w1").reboot.message


@story()
async def test_the_window_skips_a_node_whose_move_target_is_lost(fleet):
    spec = web(1, start_first=True)
    spec.task.placement.constraints.append("node.role==worker")
    site = await fleet.deploy(spec, on="w1")
    await fleet.require_reboot("w1")
    await open_window(fleet, "@hourly")
    await fleet.until(lambda: fleet.phase("w1") == "moving", within=3600)
    await fleet.kill(fleet.ids["w2"])
    await fleet.until_idle()
    assert (fleet.told, fleet.places(site)) == ([], {"w1": 1})
    assert "web.1 would be down" in fleet.node("w1").reboot.message


@story()
async def test_a_node_that_is_cut_off_for_a_moment_while_its_tasks_move_is_rebooted(fleet):
    spec = web(3, start_first=True)
    spec.update.delay.seconds = 60
    await fleet.deploy(spec, on="w1")
    await fleet.request("w1", "w2")
    await fleet.until(lambda: fleet.phase("w1") == "moving")
    await fleet.kill(fleet.ids["w1"])
    await fleet.until(lambda: fleet.node("w1").status.state == NodeState.NODE_STATE_DOWN)
    await asyncio.sleep(10)
    await fleet.revive(fleet.ids["w1"])
    await fleet.until_idle()
    assert (fleet.told, fleet.phase("w1")) == (["w1", "w2"], "done")


@pytest.mark.parametrize("nodes", [15, *soak([50])])
@on_virtual_time
async def test_the_window_reboots_many_nodes_one_at_a_time(nodes):
    async with Fleet(1).swarm(managers=5, workers=nodes - 5) as fleet:
        watch = Fewest(fleet, await fleet.deploy(web(nodes, start_first=True)))
        await fleet.require_reboot(*fleet.ids)
        await fleet.configure(lambda spec: setattr(spec.reboot_window.duration, "seconds", DAY))
        await open_window(fleet)
        await fleet.until(watch(lambda: fleet.phase("m1") == "done"), within=DAY)
        assert (sorted(fleet.told), watch.fewest) == (sorted(fleet.ids), nodes)


@story()
async def test_no_reboot_starts_after_the_window_has_closed(fleet):
    await fleet.require_reboot("w1", "w2")
    fleet.never_returns.add("w1")
    await asyncio.sleep((12 * 3600 - fleet.clock.now()) % DAY)
    await fleet.configure(lambda spec: setattr(spec.reboot_window.duration, "seconds", 60))
    await open_window(fleet, "0 13 * * *")
    await asyncio.sleep(3600 + 120)
    await fleet.boot("w1")
    await fleet.until_idle()
    assert (fleet.told, fleet.node("w2").reboot.message) == (["w1"], "the maintenance window has closed")
    await fleet.until(lambda: fleet.phase("w2") == "done", within=DAY + 3600)


@story()
async def test_a_reboot_required_flag_that_survives_the_boot_causes_no_second_reboot(fleet):
    fleet.flag_survives.add("w1")
    await fleet.require_reboot("w1")
    await open_window(fleet, "@hourly")
    await asyncio.sleep(6 * 3600)
    assert fleet.told == ["w1"]
    assert "again right after one" in (await problems(fleet))["reboot-required", "w1"].text
    await fleet.require_reboot("w1", is_required=False)
    await asyncio.sleep(1)
    await fleet.require_reboot("w1")
    await asyncio.sleep(2 * 3600)
    assert fleet.told == ["w1", "w1"]


@story()
async def test_with_autolock_the_window_skips_managers(fleet):
    await fleet.configure(lambda spec: setattr(spec.encryption, "auto_lock_managers", True))
    await fleet.require_reboot("m2", "w1")
    await open_window(fleet, "@hourly")
    await asyncio.sleep(3 * 3600)
    assert fleet.told == ["w1"]
    assert "with autolock" in fleet.node("m2").reboot.message


@pytest.mark.parametrize("drain", [False, True])
@story(managers=1, workers=2, cpus=4)
async def test_the_maintenance_plan_is_read_only_and_matches_the_outcome(fleet, drain):
    await fleet.deploy(large(1, "filler", cpus=3), on="m1")
    service = await fleet.deploy(large(2), on="w1")
    await fleet.database("w1")
    await asyncio.sleep(60)
    index, plan = fleet.store.index, await fleet.plan("w1", drain)
    assert fleet.store.index == index
    db, *others = plan.tasks
    assert [(one.name, one.target) for one in others] == [("large.1", "w2"), ("large.2", "w2")]
    assert (db.outcome, db.volumes) == (PlannedTask.OUTCOME_MOVES if drain else PlannedTask.OUTCOME_AWAY, ["db"])
    await (fleet.set_availability(fleet.ids["w1"], DRAIN) if drain else fleet.request("w1"))
    await fleet.until(lambda: fleet.places(service) == {"w2": 2})


@story(managers=1, workers=1, cpus=4)
async def test_the_plan_of_a_drain_says_which_global_services_no_other_node_may_run(fleet):
    await fleet.deploy(web(1, "batch"), on="m1")
    for name, constraints in (("anywhere", []), ("apart", ["service.batch==other-node"])):
        spec = web(1, name)
        getattr(spec, "global").SetInParent()
        spec.task.placement.constraints.extend(constraints)
        service_id = await fleet.create(spec)
    await fleet.until(lambda: fleet.up(service_id))
    plan = await fleet.plan("w1", drain=True)
    assert {(task.service_id == service_id, task.has_no_other_node) for task in plan.tasks} == {
        (True, True),
        (False, False),
    }
