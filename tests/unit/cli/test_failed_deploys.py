"""What a newcomer sees at the end of ordinary failures: the cause, the log where it helps, and at most two commands.

The commands and the leader's loops are real. The agents are simulated, and report what a worker reports.
"""

import copy
import re
import sys
from textwrap import dedent

import pytest

from flota.v1.logs_pb2 import SubscribeLogsMessage
from flota.v1.types_pb2 import TaskState
from tests.simulation.orchestration.world import Agent
from tests.unit.cli.conftest import on_terminal
from tests.unit.manager.problems.support import found

NO_IMAGE = "no such image: wbe:2 (registry docker.io has none of that name)"
NO_PROGRAM = "the program to run, 'htpd', is not in the image (PATH is /bin)"
UNHEALTHY = "unhealthy: the health check failed 3 times in a row, at last: exit code 1: down"
PAUSED = "flota: service shop_web does not converge: service update paused: task shop_web.1"
HELD = """\
The release is held. To go on, which stops old tasks: flota stack promote shop
To go back: flota stack abort shop
"""
# A new version's name, the state in which its task fails, and the task's error.
FAULTS = {
    "wbe:2": (TaskState.TASK_STATE_PREPARING, TaskState.TASK_STATE_REJECTED, NO_IMAGE),
    "no-program": (TaskState.TASK_STATE_STARTING, TaskState.TASK_STATE_REJECTED, NO_PROGRAM),
    "unhealthy": (TaskState.TASK_STATE_RUNNING, TaskState.TASK_STATE_FAILED, UNHEALTHY),
}


class Worker(Agent):
    """Fails the tasks of the images in FAULTS, lets those of `hangs` wait for port 80, and has all others listen."""

    async def report(self, task_id, state, error=""):
        image = self.world.store.tasks.get(task_id).spec.container.image
        step, end, fault = FAULTS.get(image, (None, None, ""))
        if state == step:
            state, error = end, fault
        elif state == TaskState.TASK_STATE_FAILED:
            error = "task: non-zero exit (1)"
        elif state == TaskState.TASK_STATE_RUNNING:
            await self._report_ports(task_id, is_waiting=image == "hangs")
            if image == "hangs":
                return await self._change()
        return await super().report(task_id, state, error)

    async def _report_ports(self, task_id, *, is_waiting):
        def change(tx):
            task = copy.deepcopy(tx.tasks.get(task_id))
            task.status.container.awaits_ports = task.status.container.served_ports_closed = is_waiting
            task.status.container.listening_ports[:] = [] if is_waiting else [80]
            task.status.message = "waiting until it listens on port 80" if is_waiting else ""
            if task != tx.tasks.get(task_id):
                tx.update(task)

        await self.world.store.update(change)


@pytest.fixture
def say(swarm, flota, monkeypatch):
    """Run a command on a swarm of one node, and return its status and all its output, as in the log of a pipeline."""
    monkeypatch.setattr("tests.unit.cli.daemon.SimulatedAgent", Worker)
    swarm.work()

    def run(line):
        with monkeypatch.context() as patch:
            patch.setattr(sys, "stderr", sys.stdout)
            done = flota(*line.split())
        return done.status, done.out

    return run


@pytest.fixture
def deploy(say, tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)

    def run(image="web:1", *, name="shop", port=8080, placement="", deadline="1m"):
        # A crash fails the deploy only within the monitor time, and a busy machine can delay it.
        monitor = "10ms" if image == "web:1" else "1m"
        text = f"""\
            services:
              web:
                image: {image}
                ports: ["{port}:80"]
                x-flota: {{update_deadline: {deadline}}}
                deploy:
                  restart_policy: {{delay: 10ms}}
                  update_config: {{monitor: {monitor}}}
                  rollback_config: {{monitor: 10ms}}
                  placement: {{constraints: [{placement}]}}
            """
        (tmp_path / "compose.yml").write_text(dedent(text))
        return say(f"stack deploy --resolve-image never -c compose.yml {name}")

    return run


def logs(swarm, line):
    # The progress display may read the log before the error does.
    swarm.logs.lasting_answer = [SubscribeLogsMessage(messages=[{"data": f"{line}\n".encode()}])]


def commands_in(text):
    return re.findall(r"flota [a-z]+ [a-z]+", text)


def ending(said):
    """Return the output of a failed command from its error on. No line before it has one of its commands."""
    status, output = said
    assert status == 1, output
    assert len(commands_in(output)) == len(set(commands_in(output))), output
    return output[re.search("^flota: ", output, re.MULTILINE).start() :]


def fix_in_status(swarm):
    [problem] = swarm.run(found(swarm.cluster.store, swarm.cluster.clock.now(), "update-failed"))
    assert list(map(commands_in, problem.commands.lines)) == [[command] for command in commands_in(problem.fix)]
    return problem.fix


def test_a_crash(swarm, deploy, say):
    deploy()
    logs(swarm, "no database")
    transcript = ending(deploy("crash"))
    assert transcript == (
        f"{PAUSED} on m1 failed: exit code 1\nLast log lines of the failed task:\n  no database\n{HELD}"
    )
    assert commands_in(fix_in_status(swarm)) == commands_in(transcript)
    assert ending(say("stack promote shop")).endswith(HELD)
    assert say("stack abort shop")[0] == 0
    assert swarm.cluster.service("shop_web").spec.task.container.image == "web:1"


def test_the_same_crash_deployed_again(deploy):
    deploy()
    deploy("crash")
    assert ending(deploy("crash")) == f"{PAUSED} on m1 failed: exit code 1\n{HELD}"


def test_a_crash_in_the_first_deploy(swarm, deploy):
    logs(swarm, "no database")
    assert re.sub(r"\d+ times", "3 times", ending(deploy("crash"))) == (
        "flota: service shop_web does not converge: task shop_web.1 failed 3 times (last on m1): exit code 1\n"
        "Last log lines of the failed task:\n"
        "  no database\n"
        "The deploy continues while the restart policy allows: flota stack ps shop\n"
    )


def test_a_first_deploy_that_cannot_be_promoted_offers_no_abort(deploy, say):
    deploy("crash")
    assert ending(say("stack promote shop")).endswith("remove the cause, or correct the stack's file\n")


def test_a_failed_migration(swarm, deploy, say, tmp_path):
    def fix_of_job():
        [problem] = swarm.run(found(swarm.cluster.store, swarm.cluster.clock.now(), "job-failed"))
        return problem.fix

    deploy()
    (tmp_path / "job.yml").write_text(
        "services:\n"
        "  migrate: {image: crash, restart: 'no'}\n"
        "  web: {image: 'web:2', depends_on: {migrate: {condition: service_completed_successfully}}}\n"
    )
    command = "stack deploy --resolve-image never -c job.yml shop"
    assert ending(say(command)).endswith(
        "The release is held. To run the job again: deploy the stack again\nTo go back: flota stack abort shop\n"
    )
    assert fix_of_job() == (
        "flota logs shop_migrate; to run the job again: deploy the stack again; to go back: flota stack abort shop"
    )
    first_run = swarm.cluster.service("shop_migrate").job_status.iteration.index
    ending(say(command))
    assert swarm.cluster.service("shop_migrate").job_status.iteration.index > first_run
    assert say("stack abort shop")[0] == 0
    # A first deploy has no release to hold.
    ending(say(command.replace("shop", "blog")))
    assert fix_of_job() == "flota logs blog_migrate; to run it again: flota service update --force blog_migrate"


def test_a_mistyped_image(deploy):
    deploy()
    assert ending(deploy("wbe:2")) == f"{PAUSED} on m1 rejected: {NO_IMAGE}\n{HELD}"


def test_a_mistyped_program(deploy):
    deploy()
    assert ending(deploy("no-program")) == f"{PAUSED} on m1 rejected: {NO_PROGRAM}\n{HELD}"


def test_a_failing_health_check(deploy):
    deploy()
    assert ending(deploy("unhealthy")) == f"{PAUSED} on m1 failed: {UNHEALTHY}\n{HELD}"


def test_a_taken_port(deploy):
    deploy(name="blog")
    assert ending(deploy()) == (
        "flota: service shop_web: port 8080/tcp is already in use by service blog_web, in ingress mode; "
        "nothing of stack shop was changed\n"
    )


def test_a_missing_variable(deploy):
    assert ending(deploy("web:${TAG:?name a version}")) == (
        "flota: compose.yml:3: services.web.image: the variable TAG is not set: name a version\n"
    )


def test_a_constraint_that_no_node_meets(deploy):
    deploy()
    transcript = ending(deploy("web:2", placement="node.labels.gpu==yes", deadline="1s"))
    assert transcript == f"{PAUSED} found no node within 1s: no suitable node\n{HELD}"


@pytest.mark.slow
def test_a_version_that_never_listens(deploy):
    hint = (
        "if it need not listen there, to count it as ready and stop any old tasks: "
        "deploy the stack with x-flota: {wait_for_ports: none}"
    )
    deploy()
    status, output = deploy("hangs", deadline="2s")
    assert (output.count(hint), "flota service" in output) == (1, False), output
    # A slow client may get to show the hint only in its error.
    assert ending((status, output)).replace(f" ({hint})", "") == (
        f"{PAUSED} on m1 did not start within 2s: starting, waiting until it listens on port 80\n{HELD}"
    )


def test_a_command_on_a_service_of_a_stack_names_the_commands_of_the_service(swarm, deploy, say):
    deploy()
    transcript = ending(say("service update --no-resolve-image --update-monitor 1m --image crash shop_web"))
    assert transcript == (
        f"{PAUSED} on m1 failed: exit code 1\n"
        "To try again, which may stop old tasks: flota service resume shop_web\n"
        "To go back: flota service rollback shop_web\n"
    )
    assert commands_in(fix_in_status(swarm)) == commands_in(transcript)


@pytest.mark.slow
def test_a_terminal_keeps_the_hint_of_a_failed_wait(swarm, say):
    say("service create --no-resolve-image --name web --publish 8080:80 --update-monitor 10ms web:1")
    update = "service update --no-resolve-image --update-deadline 2s --image hangs web"
    status, screen, error = on_terminal(swarm, *update.split(), COLUMNS="300")
    last_frame = re.split(r"\x1b\[\d+A", screen)[-1]
    assert (status, "flota service rollback" in screen) == (1, False)
    assert "flota service update --wait-for-ports none web" in last_frame + error
    assert "(if it need not listen" not in screen


@pytest.mark.slow
@pytest.mark.parametrize("quiet", ["--quiet", ""])
def test_an_update_that_never_listens_ends_with_two_commands(say, quiet):
    hint = (
        "if it need not listen there, to count it as ready and stop any old tasks: "
        "flota service update --wait-for-ports none web"
    )
    say("service create --no-resolve-image --name web --publish 8080:80 --update-monitor 10ms web:1")
    said = say(f"service update {quiet} --no-resolve-image --update-deadline 2s --image hangs web")
    cause = (
        "flota: service web does not converge: service update paused: task web.1 on m1 did not start within 2s: "
        "starting, waiting until it listens on port 80"
    )
    # A slow client may get to show the hint only in its error.
    if not quiet and f"hint: {hint}" in said[1]:
        way_on = "\nTo try again, which may stop old tasks: flota service resume web"
    else:
        way_on = f" ({hint})"
    assert ending(said) == f"{cause}{way_on}\nTo go back: flota service rollback web\n"


def test_a_new_service_that_crashes_is_to_be_corrected(say):
    transcript = ending(say("service create --no-resolve-image --name web --restart-delay 10ms crash"))
    assert transcript.endswith("exit code 1. Correct it with: flota service update OPTIONS web\n")
