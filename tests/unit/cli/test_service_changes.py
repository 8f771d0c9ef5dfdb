"""`service create`, `update`, `scale`, `rollback` and `rm`, with the real control loops and simulated agents."""

import asyncio
import copy
import io
import json
import re
import signal
import subprocess
import sys
from contextlib import contextmanager, redirect_stderr, redirect_stdout

import pytest

from flota.cli.main import main
from flota.client import lookup, services
from flota.client.waiting import Waiter
from flota.specs.constraints import KEYS
from flota.terminal.output import repeats
from flota.terminal.progress import progress
from flota.v1.control_pb2 import RemoveServiceRequest
from flota.v1.objects_pb2 import Service
from tests.unit.cli.conftest import Flota, Ran, on_terminal, with_defaults
from tests.unit.cli.daemon import Daemon

QUICK = ("--update-monitor", "10ms", "--rollback-monitor", "10ms", "--restart-delay", "0s", "--stop-grace-period", "0s")


def create(flota: Flota, *argv: str) -> Ran:
    return flota("service", "create", *with_defaults(QUICK, *argv))


def spec_of(daemon: Daemon, name: str) -> Service:
    return daemon.cluster.service(name)


def test_create_waits_until_the_tasks_are_stable(working: Daemon, flota: Flota) -> None:
    done = create(flota, "--name", "web", "--replicas", "3", "busybox", "top")
    assert (done.status, done.err) == (0, "")
    service = spec_of(working, "web")
    assert done.lines[0] == service.id
    assert "overall progress: 3 out of 3 tasks" in done.lines
    assert done.lines[-1] == "verify: Service web converged"
    assert list(service.spec.task.container.args) == ["top"]
    assert flota("service", "ls", "--format", "{{.Replicas}}").out == "3/3\n"


def after_the_next_read(monkeypatch, action) -> None:
    """Run `action` once, between a command's read of a service and its update."""
    read = lookup.service

    async def read_then_act(session, wanted):
        monkeypatch.setattr(lookup, "service", read)
        found = await read(session, wanted)
        await action(session)
        return found

    monkeypatch.setattr(lookup, "service", read_then_act)


def merge_into_web(daemon: Daemon, **fields) -> None:
    """Write to the store as a controller does, without a new spec version."""

    def merge(tx) -> None:
        service = copy.deepcopy(tx.services.by_name("web"))
        service.MergeFrom(Service(**fields))
        tx.update(service)

    daemon.run(daemon.cluster.store.update(merge))


def merge_after_the_next_read(monkeypatch, daemon: Daemon, **fields) -> None:
    async def merge(session) -> None:
        merge_into_web(daemon, **fields)

    after_the_next_read(monkeypatch, merge)


@pytest.mark.parametrize(
    ("command", "written"),
    [
        (["update", "--label-add=a=b"], {"update_status": {"state": "STATE_PAUSED"}}),
        (["abort"], {"update_status": {"state": "STATE_COMPLETED"}}),
        (["update", "--label-add=a=b"], {"scale": {"replicas": 4}}),
        (["stop"], {"spec": {"task": {"placement": {"constraints": ["node.hostname==new"]}}}}),
    ],
)
def test_a_command_is_refused_if_a_controller_changes_its_effect(swarm, flota, monkeypatch, command, written) -> None:
    create(flota, "-d", "--name", "web", "--limit-cpu=1", "busybox:1")
    flota("service", "update", "-d", "--env-add=A=1", "web")
    merge_into_web(swarm, update_status={"state": "STATE_UPDATING"})
    if "scale" in written:
        merge_into_web(swarm, spec={"autoscale": {"min_replicas": 1, "max_replicas": 5, "target_cpu": 50}})
    before = spec_of(swarm, "web").spec_version
    merge_after_the_next_read(monkeypatch, swarm, **written)
    done = flota("service", *command, "-d", "web")
    assert "update out of sequence" in done.err
    assert (done.status, spec_of(swarm, "web").spec_version) == (1, before)


@pytest.mark.parametrize(
    ("command", "replicas"),
    [
        (["update", "--replicas=3", "web"], 3),
        (["update", "--dry-run", "--replicas=3", "web"], 2),
        (["scale", "web=3"], 3),
        (["rollback", "web"], 1),
    ],
)
class TestAConcurrentChange:
    @pytest.fixture(autouse=True)
    def web(self, working: Daemon, flota: Flota) -> None:
        create(flota, "--name", "web", "busybox")
        flota("service", "update", "--replicas=2", "web")

    def test_a_status_change_does_not_fail_a_command(self, working, flota, monkeypatch, command, replicas) -> None:
        before = spec_of(working, "web")
        merge_after_the_next_read(monkeypatch, working, decisions=[{}])
        done = flota("service", *command)
        assert done.status == 0, done.err
        assert spec_of(working, "web").meta.version != before.meta.version
        assert spec_of(working, "web").spec.replicated.replicas == replicas

    def test_a_spec_change_is_not_overwritten(self, working, flota, monkeypatch, command, replicas) -> None:
        async def scale(session) -> None:
            await services.change(session, "web", lambda spec: services.set_replicas(spec, 5))

        after_the_next_read(monkeypatch, scale)
        done = flota("service", *command)
        assert (done.status, "update out of sequence" in done.err) == (1, True)
        assert spec_of(working, "web").spec.replicated.replicas == 5


@pytest.mark.slow
def test_quiet_and_formatted_output_have_no_progress(working: Daemon, flota: Flota) -> None:
    assert create(flota, "--name", "a", "-q", "busybox").lines == [spec_of(working, "a").id]
    done = create(flota, "--name", "b", "--format", "json", "--constraint", "node.nosuch==x", "-d", "busybox")
    assert json.loads(done.out) == {
        "ID": spec_of(working, "b").id,
        "Name": "b",
        "Replicas": 1,
        "Warnings": [
            "constraint 'node.nosuch==x' has a key that no node has: no task will ever be scheduled; keys are "
            + ", ".join(KEYS)
        ],
    }
    assert done.err.startswith("Warning: constraint 'node.nosuch==x'")
    assert flota("service", "scale", "--format", "{{.Name}}={{.Replicas}}", "a=2").out == "a=2\n"
    assert flota("service", "update", "--format", "{{.ID}}", "--env-add", "A=1", "a").lines == [
        spec_of(working, "a").id
    ]
    assert flota("service", "rollback", "--format", "{{.ID}}", "a").lines == [spec_of(working, "a").id]


@contextmanager
def waits_begin_once_pending(daemon: Daemon):
    """Delay each wait, and so its timeout, until the scheduler has reported why web's newest version finds no node."""
    run = Waiter.run

    def is_pending() -> bool:
        version = spec_of(daemon, "web").spec_version
        return any(task.spec_version == version and task.status.error for task in daemon.cluster.store.tasks)

    async def run_once_pending(waiter):
        await asyncio.to_thread(daemon.until, is_pending)
        await run(waiter)

    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(Waiter, "run", run_once_pending)
        yield


@pytest.mark.parametrize(
    "command",
    [
        ["update", "--constraint-add", "node.id==nope", "web"],
        ["scale", "web=3"],
        ["rollback", "web"],
        ["start", "web"],
        ["restart", "web"],
    ],
    ids=lambda command: command[0],
)
def test_a_wait_without_progress_times_out(working: Daemon, flota: Flota, command: list[str]) -> None:
    nowhere = ["--constraint", "node.id==nope", "--update-monitor", "0s", "--rollback-monitor", "0s"]
    with waits_begin_once_pending(working):
        done = create(flota, "--name", "web", "--timeout", "200ms", *nowhere, "busybox")
    assert done.status == 1
    assert done.err.splitlines()[-2].startswith("flota: timed out after 200ms without progress: service web: ")
    assert "scheduling constraints not satisfied" in done.err
    if command[0] == "rollback":
        flota("service", "update", "-d", "--env-add", "A=1", "web")
    if command[0] == "start":
        flota("service", "stop", "web")
    verb, *rest = command
    done = flota("service", verb, "--timeout", "200ms", *rest)
    assert done.status == 1
    assert "timed out after 200ms without progress: service web: " in done.err


@pytest.mark.slow
@pytest.mark.parametrize("need", ["--constraint=node.id==nope", "--reserve-memory=900G"])
def test_a_log_of_both_streams_has_the_placement_cause_once(working: Daemon, flota: Flota, need: str) -> None:
    flags = ("--name", "web", "--update-monitor", "10ms", need, "busybox")
    for verb, *arguments in (("create", *flags), ("restart", "web")):
        with waits_begin_once_pending(working), redirect_stdout(io.StringIO()) as log, redirect_stderr(log):
            assert main(["service", verb, "--timeout", "200ms", *arguments]) == 1
        assert log.getvalue().count("no suitable node (") == 1
        assert log.getvalue().count("flota service explain web") == 1
        assert re.search("^flota: .*no suitable node", log.getvalue(), re.MULTILINE)
    with waits_begin_once_pending(working):
        assert flota("service", "restart", "--timeout", "200ms", "web").err.count("no suitable node (") == 1


def test_an_error_keeps_the_details_of_different_placement_causes(capsys: pytest.CaptureFixture[str]) -> None:
    lines = ["a.1: no suitable node (no room)", "b.1: no suitable node (no port)", "c.1: no suitable node (no room)"]
    repeats.forget()
    for line in lines:
        repeats.echo_new(line, err=True)
    repeats.forget()
    assert capsys.readouterr().err.splitlines() == lines


def test_a_service_that_crashes_does_not_converge(working: Daemon, flota: Flota) -> None:
    done = create(flota, "--name", "bad", "--update-monitor", "60s", "crash")
    assert done.status == 1
    assert re.fullmatch(
        r"flota: service bad does not converge: task bad\.1 failed \d+ times \(last on (m1|w1)\): ended\. Correct.*\n",
        done.err,
    )


def test_create_waits_for_a_job_to_complete(working: Daemon, flota: Flota) -> None:
    done = flota("service", "create", "--name", "job", "--mode", "replicated-job", "--replicas", "4", "busybox")
    assert (done.status, done.err) == (0, "")
    assert "overall progress: 4 out of 4 job tasks" in done.lines
    assert flota("service", "ls", "--format", "{{.Replicas}}").out == "0/0 (4/4 completed)\n"


def test_scale_validates_all_services_before_changing_any(working: Daemon, flota: Flota) -> None:
    create(flota, "--name", "web", "-q", "busybox")
    create(flota, "--name", "agent", "-q", "--mode", "global", "busybox")
    done = flota("service", "scale", "web=3")
    assert (done.status, done.lines[0]) == (0, "web scaled to 3")
    for wrong, said in (
        ("agent=2", "flota: agent: scale can only be used with replicated or replicated-job mode, not global\n"),
        ("nope=2", "flota: no such service: nope. To list them: flota service ls\n"),
    ):
        done = flota("service", "scale", "web=5", wrong)
        assert (done.status, done.out, done.err) == (1, "", said)
    assert spec_of(working, "web").spec.replicated.replicas == 3


@pytest.mark.parametrize("text", ["web", "web=", "web=-1", "=3", "web=x", "web=1.5"])
def test_invalid_scale_arguments_are_refused(working: Daemon, flota: Flota, text: str) -> None:
    done = flota("service", "scale", text)
    assert (done.status, done.out) == (125, "")
    assert done.err == f"flota: invalid scale {text!r}: SERVICE=REPLICAS is needed, such as web=3\n"


def test_update_replaces_tasks_and_rollback_brings_the_old_spec_back(working: Daemon, flota: Flota) -> None:
    create(flota, "--name", "web", "-q", "--replicas", "2", "busybox:1")
    done = flota("service", "update", "--image", "busybox:2", "--env-add", "A=1", "web")
    assert (done.status, done.err, done.lines[0], done.lines[-1]) == (0, "", "web", "verify: Service web converged")
    container = spec_of(working, "web").spec.task.container
    assert (container.image, list(container.env)) == ("busybox:2", ["A=1"])
    running = {task.spec.container.image for task in working.cluster.store.tasks if task.status.state == 512}
    assert running == {"busybox:2"}
    done = flota("service", "rollback", "web")
    assert (done.status, done.err) == (0, "")
    assert spec_of(working, "web").spec.task.container.image == "busybox:1"
    done = flota("service", "update", "--rollback", "--image", "x", "web")
    assert done.status == 125
    assert done.err == "flota: other flags cannot be combined with --rollback (--image)\n"
    create(flota, "--name", "new", "-q", "busybox:1")
    done = flota("service", "rollback", "new")
    assert (done.status, done.out) == (1, "")
    assert done.err == "flota: service new has no previous spec to go back to: it was never updated\n"


def test_an_update_that_pauses_is_a_failure(working: Daemon, flota: Flota) -> None:
    create(flota, "--name", "web", "-q", "--replicas", "2", "busybox:1")
    done = flota("service", "update", "--update-monitor", "60s", "--image", "crash", "web")
    assert done.status == 1
    assert done.err.startswith("flota: service web does not converge: service update paused: task web.1 on m1 failed")
    assert done.err.endswith("To go back: flota service rollback web\n")
    done = flota("service", "scale", "web=3")
    assert (done.status, "of 3 tasks: task web.3" in done.err) == (1, True), done.err
    assert done.err.endswith("\nTo go back: flota service rollback web\n")
    assert flota("service", "scale", "web=1").status == 0


def test_scaling_in_a_paused_update_waits_for_the_added_replica(working: Daemon, flota: Flota) -> None:
    create(flota, "--name", "web", "busybox:1")
    merge_into_web(working, update_status={"state": "STATE_PAUSED"})
    assert flota("service", "scale", "web=2").status == 0
    assert flota("service", "ls", "--format", "{{.Replicas}}").out == "2/2\n"


@pytest.mark.parametrize("kind", ["secret", "config"])
def test_removing_a_file_that_a_rollback_may_need_warns(swarm: Daemon, flota: Flota, kind: str) -> None:
    flota(kind, "create", "key", __file__)
    create(flota, "-d", "--name", "web", f"--{kind}=key", "busybox:1")
    flota("service", "update", "-d", f"--{kind}-rm=key", "web")
    merge_into_web(swarm, update_status={"state": "STATE_PAUSED"})
    done = flota(kind, "rm", "key")
    assert (done.status, f"service web cannot be rolled back without {kind} key" in done.err) == (0, True)


@pytest.mark.parametrize("replicas", [2, 3])
def test_scaling_does_not_resume_a_paused_update(swarm: Daemon, flota: Flota, replicas: int) -> None:
    create(flota, "-d", "--name", "web", "--replicas=2", "busybox:1")
    merge_into_web(swarm, update_status={"state": "STATE_PAUSED"})
    done = flota("service", "scale", "-d", f"web={replicas}")
    assert (done.status, done.out) == (0, f"web scaled to {replicas}\n")
    assert "the update of web stays paused" in done.err
    assert flota("service", "scale", "--timeout=1ms", "web=4").status == 1
    assert flota("service", "inspect", "--format={{.UpdateStatus.State}}", "web").out == "paused\n"


def test_scaling_a_paused_service_to_a_stale_count_is_refused(swarm: Daemon, flota: Flota) -> None:
    create(flota, "-d", "--name", "web", "--replicas=3", "busybox:1")
    merge_into_web(swarm, update_status={"state": "STATE_PAUSED"})
    done = flota("service", "scale", "-d", "web=4", "web=3")
    assert (done.status, done.out) == (1, "web scaled to 4\n")


def test_abort_during_a_rollback_does_not_advise_going_back_again(swarm: Daemon, flota: Flota) -> None:
    create(flota, "-d", "--name", "web", "busybox:1")
    merge_into_web(swarm, update_status={"state": "STATE_ROLLBACK_PAUSED"})
    done = flota("service", "abort", "web")
    assert (done.status, "rollback --to N web" in done.err) == (1, True)


def test_a_rollback_after_stop_and_start_skips_the_failed_version(working, flota) -> None:
    create(flota, "--name", "web", "busybox:1")
    for command in ("update --update-monitor=60s --image=crash", "stop -d", "start -d", "rollback"):
        flota("service", *command.split(), "web")
    assert flota("service", "ls", "--format={{.Replicas}} {{.Image}}").out == "1/1 busybox:1\n"


@pytest.mark.parametrize("pauses", [False, True])
def test_a_rollback_that_undoes_service_start_warns_and_names_the_good_revision(working, flota, pauses) -> None:
    create(flota, "--name", "web", "busybox:1")
    for command in ("stop", "update -d --image=crash", "start -d"):
        flota("service", *command.split(), "web")
    if pauses:
        merge_into_web(working, update_status={"state": "STATE_PAUSED"})
    warning, _, advice = flota("service", "rollback", "web").err.partition("for the version before: flota ")
    assert "this rollback leaves the service stopped" in warning
    assert flota(*advice.split()).status == 0
    assert flota("service", "ls", "--format={{.Replicas}} {{.Image}}").out == "1/1 busybox:1\n"


@pytest.mark.parametrize("later", [services.restart_tasks, services.stop_tasks])
def test_a_wait_warns_if_a_later_update_has_superseded_its_version(working, flota, monkeypatch, later) -> None:
    create(flota, "--name", "web", "busybox:1")
    wait_for = progress.wait_for

    async def supersede_then_wait(session, *arguments, **options) -> None:
        await services.change(session, "web", later)
        await wait_for(session, *arguments, **options)

    monkeypatch.setattr("flota.cli.service.outcome.wait_for", supersede_then_wait)
    done = flota("service", "update", "--image=busybox:2", "web")
    assert (done.status, "service web was changed again meanwhile" in done.err) == (0, True)


def test_a_constraint_update_that_the_running_task_satisfies_converges_without_a_restart(
    working: Daemon, flota: Flota
) -> None:
    create(flota, "--name", "web", "-q", "--constraint", "node.hostname!=nosuch", "busybox:1")
    [before] = working.cluster.store.tasks
    for change in ("--constraint-rm", "--constraint-add"):
        done = flota("service", "update", "--timeout", "5s", change, "node.hostname!=nosuch", "web")
        assert (done.status, done.err, done.lines[-1]) == (0, "", "verify: Service web converged")
    assert [task.id for task in working.cluster.store.tasks] == [before.id]


def test_a_run_once_service_converges_when_its_task_completes(working: Daemon, flota: Flota) -> None:
    done = create(flota, "--name", "migrate", "--restart-condition", "on-failure", "--timeout", "5s", "once")
    assert (done.status, done.err, done.lines[-1]) == (0, "", "verify: Service migrate converged")
    done = flota("service", "update", "--timeout", "5s", "--env-add", "A=1", "migrate")
    assert (done.status, done.err, done.lines[-1]) == (0, "", "verify: Service migrate converged")
    assert flota("service", "ls", "--format", "{{.Replicas}}").out == "0/1 (1 completed)\n"


def test_exhausted_restart_attempts_are_shown_by_ls_ps_and_explain(working: Daemon, flota: Flota) -> None:
    # The monitor period is long enough to include the task's crash, however late that is reported.
    limits = ("--restart-max-attempts", "1", "--update-monitor", "20s", "--timeout", "30s")
    done = create(flota, "--name", "web", *limits, "crash")
    assert done.status == 1
    assert done.err.startswith("flota: service web does not converge: task web.1 ")
    assert flota("service", "ls", "--format", "{{.Replicas}}").out == "0/1 (1 given up)\n"
    newest, before = flota("service", "ps", "--format", "{{.CurrentState}}", "web").lines
    assert newest.startswith("Failed (given up) ")
    assert before.startswith("Failed ")
    assert "given up" not in before
    for command in (("ps", "--why", "--no-trunc"), ("explain",)):
        assert "given up: its restart attempts are used up (1)" in flota("service", *command, "web").out
    # An unrelated update reports the failure too, without waiting for the ten-minute timeout.
    done = flota("service", "update", "--label-add", "a=b", "web")
    assert done.err == "flota: service web does not converge: task web.1 has ended and will not be restarted: ended\n"


def test_update_of_networks_secrets_and_ports_by_name(working: Daemon, flota: Flota) -> None:
    flota("network", "create", "front")
    flota("network", "create", "back")
    flota("secret", "create", "key", "/etc/hostname")
    assert create(flota, "--name", "web", "-d", "--network", "front", "--secret", "key", "busybox").status == 0
    secret = working.cluster.store.secrets.by_name("key")
    assert secret is not None
    (reference,) = spec_of(working, "web").spec.task.container.secrets
    assert (reference.secret_id, reference.file.name, reference.file.mode) == (secret.id, "key", 0o444)
    done = flota(
        "service", "update", "-d", "--network-rm", "front", "--network-add", "back", "--secret-rm", "key", "web"
    )
    assert (done.status, done.err) == (0, "")
    back = working.cluster.store.networks.by_name("back")
    assert back is not None
    assert [each.target for each in spec_of(working, "web").spec.task.networks] == [back.id]
    assert not spec_of(working, "web").spec.task.container.secrets
    done = flota("service", "update", "-d", "--network-rm", "front", "web")
    assert (done.status, done.out) == (125, "")
    assert done.err.startswith("flota: --network-rm ")
    done = flota("service", "create", "-d", "--name", "x", "--secret", "nope", "busybox")
    assert (done.status, done.err) == (1, "flota: no such secret: nope. To create it: flota secret create nope FILE\n")


def test_rm_prints_the_removed_services(working: Daemon, flota: Flota) -> None:
    create(flota, "--name", "web", "-q", "busybox")
    done = flota("service", "rm", "web", "nope")
    assert (done.status, done.out, done.err) == (
        1,
        "web\n",
        "flota: no such service: nope. To list them: flota service ls\n",
    )
    assert flota("service", "ls", "-q").out == ""


def test_the_wait_fails_if_the_service_is_removed(swarm: Daemon, flota: Flota) -> None:
    async def remove() -> None:
        with swarm.cluster.store.watch("service") as changes:
            (created,) = await changes.next()
        await swarm.control.watches.get()
        await swarm.control.RemoveService(RemoveServiceRequest(service_id=created.object.id), None)

    removal = swarm.begin_soon(remove())
    done = create(flota, "--name", "web", "busybox")
    assert (done.status, done.err) == (1, "flota: service web was removed\n")
    removal.result(30)


def test_the_wait_fails_if_the_service_was_removed_before_it_began(
    swarm: Daemon, flota: Flota, monkeypatch: pytest.MonkeyPatch
) -> None:
    from flota.client.waiting import Waiter

    begin = Waiter.run

    async def remove_first(self: Waiter) -> None:
        request = RemoveServiceRequest(service_id="web")
        await asyncio.wrap_future(swarm.begin_soon(swarm.control.RemoveService(request, None)))
        await begin(self)

    monkeypatch.setattr(Waiter, "run", remove_first)
    done = create(flota, "--name", "web", "busybox")
    assert (done.status, done.err) == (1, "flota: service web was removed\n")


def test_the_wait_continues_after_a_leader_change(swarm: Daemon, flota: Flota) -> None:
    async def change_leader() -> None:
        leading = asyncio.create_task(swarm.control.run())
        await swarm.control.watches.get()
        leading.cancel()
        await asyncio.gather(leading, return_exceptions=True)
        # Tasks start only now, so only a reopened stream can see them.
        await swarm.control.watches.get()
        swarm.work()

    change = swarm.begin_soon(change_leader())
    done = create(flota, "--name", "web", "--replicas", "2", "busybox")
    assert (done.status, done.err, done.lines[-1]) == (0, "", "verify: Service web converged")
    change.result(30)


def test_a_global_service_without_a_node_is_reported_and_not_waited_for(working: Daemon, flota: Flota) -> None:
    done = create(flota, "--name", "agent", "--mode", "global", "--constraint", "node.labels.x==y", "busybox")
    assert (done.status, "they fit without the constraint node.labels.x==y" in done.err) == (0, True)
    assert done.lines[-1] == "agent: no node takes its tasks now; they start when one does"


def test_a_terminal_shows_a_progress_bar_for_each_task(working: Daemon) -> None:
    status, shown, err = on_terminal(
        working, "service", "create", *QUICK, "--name", "web", "--replicas", "2", "busybox"
    )
    assert (status, err) == (0, "")
    last = shown.split("\x1b[2K")
    bars = [line for line in last if re.match(r"[12]/2: running +\[=+\] (m1|w1)", line)]
    assert len(bars) >= 2
    assert any(line.startswith("verify: Service web converged") for line in last)


def test_ctrl_c_stops_waiting_while_the_operation_continues(working: Daemon) -> None:
    process = subprocess.Popen(
        [
            *(sys.executable, "-m", "flota.cli", "-H", working.host, "service", "create"),
            *("--name", "web", "--update-monitor", "60s", "busybox"),
        ],
        stdout=subprocess.PIPE, stderr=subprocess.PIPE, text=True,
    )  # fmt: skip
    assert process.stdout is not None
    while not process.stdout.readline().startswith("verify: Waiting"):
        assert process.poll() is None
    process.send_signal(signal.SIGINT)
    out, err = process.communicate(timeout=120)
    assert out.endswith("Operation continuing in background.\nUse `flota service ps web` to check progress.\n")
    assert (process.returncode, err) == (130, "")
