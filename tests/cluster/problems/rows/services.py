"""Rows for services, jobs, updates and deploys."""

from flota.v1.control_pb2 import ListTasksRequest
from tests.cluster.git_sync.repository import Repository
from tests.cluster.problems.frame import IN_PROCESS, row
from tests.cluster.swarm import LabSwarm
from tests.cluster.waiting import wait_until

NOWHERE = "node.labels.none==such"
STACK = "services: {{app: {{image: busybox, command: sleep 1d, stop_grace_period: 0s, {more}}}}}"


def switch(scene, name):
    """Return a switch file for the test to create and remove, and the flags that mount it as /switch/on."""
    (folder := scene.folder / name).mkdir()
    return folder / "on", ("--mount", f"type=bind,src={folder},dst=/switch")


@row("service-replicas", "services", "unready", "service unready has 0 of 2 replicas ready", shows="not ready")
def unready_tasks(scene):
    healthy, mount = switch(scene, "unready")
    healthy.touch()
    check = ("--health-cmd", "test -e /switch/on", "--health-interval", "2s", "--health-retries", "1")
    scene.service("unready", "--replicas", "2", *mount, *check, "--health-action", "unready")
    healthy.unlink()
    problem = yield
    assert scene.nodes["m1"].exec(["flota", "status", "--check"], check=False).returncode == 2
    assert problem["What"] in scene.flota("service", "explain", "unready")
    healthy.touch()


@row("service-crashing", "services", "crashes", "service crashes keep crashing", shows="oops")
def crashes(scene):
    works, mount = switch(scene, "crashes")
    scene.service(
        "crashes", *mount, script="[ -e /switch/on ] && exec sleep 1d; echo oops; sleep 12; exit 3", wait=False
    )
    yield
    works.touch()


@row("service-crashing", "services", "hungry", "service hungry keep running out of memory")
def out_of_memory(scene):
    script = "sleep 2; mkfifo /f; exec 3<>/f; exec dd if=/dev/zero of=/f bs=40M count=1"
    scene.service("hungry", "--limit-memory", "32M", script=script, wait=False)
    yield


@row("service-repeating", IN_PROCESS, "seed", "service seed keeps exiting with status 0")
def one_shot_without_restart_policy(scene):
    scene.service("seed", "--label", "com.docker.stack.namespace=seeds", image="once", wait=False)
    yield


@row("job-failed", "services", "job", "job job failed", shows="oops")
def failed_job(scene):
    works, mount = switch(scene, "job")
    flags = ("--mode", "replicated-job", "--restart-condition", "none", *mount)
    scene.flota(
        "service", "create", "-d", "--name", "job", *flags, "busybox", "sh", "-c", "echo oops; test -e /switch/on"
    )
    yield
    works.touch()


@row("job-failed", "services", "nightly", "of job nightly failed", shows="oops")
def failed_run(scene):
    works, mount = switch(scene, "nightly")
    flags = ("--mode", "replicated-job", "--schedule", "0 3 29 2 *", "--restart-condition", "none", *mount)
    scene.flota("service", "create", "--name", "nightly", *flags, "busybox", "sh", "-c", "echo oops; ls /switch/on")
    scene.flota("service", "run", "nightly", check=False)
    yield
    works.touch()


@row("update-failed", IN_PROCESS, "failing", "service failing was rolled back", shows="failure:")
def failed_update(scene):
    scene.service("failing", "--update-failure-action", "rollback")
    scene.flota("service", "update", "--update-monitor", "60s", "--image", "crash", "failing", check=False)
    yield
    scene.flota("service", "update", "--env-add", "VERSION=2", "failing")


@row("update-failed", IN_PROCESS, "halted", "service halted has failed and is paused")
def failed_update_that_is_paused(scene):
    scene.service("halted", "--rollback-monitor", "1s")
    scene.flota("service", "update", "--update-monitor", "60s", "--image", "crash", "halted", check=False)
    scene.run_fix((yield), choose="rollback")


@row("update-paused", IN_PROCESS, "paused", "service paused is paused")
def paused_update(scene):
    scene.service("paused", "--replicas", "2")
    # No node has the label yet, so the update cannot complete before it is paused.
    scene.flota("service", "update", "-d", "--constraint-add", "node.labels.paused==yes", "paused")
    wait_until(lambda: scene.flota("service", "pause", "paused", check=False), "the update is paused", 120, step=1)
    scene.flota("node", "update", "--label-add", "paused=yes", "m1")
    scene.run_fix((yield), choose="resume")


@row(
    "update-stalled",
    IN_PROCESS,
    "stalled",
    "service stalled has made no progress.*no suitable node",
    shows="node.labels.none",
)
def stalled_update(scene):
    scene.service("stalled", "--update-order", "start-first", "--rollback-monitor", "1s")
    scene.flota("service", "update", "-d", "--constraint-add", NOWHERE, "stalled")
    yield


@row("deploy-stalled", IN_PROCESS, "stuck", "stack stuck has made no progress", shows="no suitable node")
def stalled_deploy(scene):
    file = scene.folder / "stuck.yml"
    file.write_text(STACK.format(more="deploy: {placement: {constraints: [node.labels.stuck==no]}}"))
    scene.start("m1", "flota", "stack", "deploy", "-c", file, "stuck")
    yield
    scene.flota("node", "update", "--label-add", "stuck=no", "m1")


@row("file-not-applied", IN_PROCESS, "typo", "the external volume ordres exists on no node", shows="typo.yml")
def external_volume_that_was_missing_before(scene):
    label, mount = "com.docker.stack.namespace=typo", "source=ordres,target=/data"
    scene.service("typo_app", "--label", label, "--mount", mount, "--replicas", "0")
    file = scene.folder / "typo.yml"
    file.write_text(STACK.format(more="scale: 0, volumes: [ordres:/data]") + "\nvolumes: {ordres: {external: true}}")
    scene.flota("stack", "deploy", "-c", str(file), "typo")
    yield
    file.write_text(file.read_text().replace("external: true", ""))
    scene.flota("stack", "deploy", "-c", str(file), "typo")


@row("commit-failed", "services", "pushed", "of stack pushed failed", shows="pushed .*failed")
def failed_commit(scene):
    repository = follow(scene, "pushed", 9418)
    repository.commit({"compose.yml": "services: {app: {imgae: busybox}}"})
    yield
    repository.commit({"compose.yml": STACK.format(more="init: true")})


@row(
    "source-unreadable",
    "services",
    "moved",
    "stack moved cannot follow its repository",
    first="make the repository readable",
    shows="moved .*error",
)
def unreadable_repository(scene):
    follow(scene, "moved", 9419)
    served = scene.folder / "git-moved/moved"
    away = served.rename(scene.folder / "away")
    yield
    away.rename(served)


def serve_git(scene, name, port):
    """Serve a stack's repository from m1, and return its URL."""
    server = scene.nodes["m1"]
    place = (f"--listen={server.address}", f"--port={port}", f"--base-path={scene.folder}/git-{name}")
    server.exec(["git", "daemon", "--detach", "--export-all", *place])
    url = f"git://{server.address}:{port}/{name}"
    wait_until(lambda: not server.exec(["git", "ls-remote", url], check=False).returncode, "git serves", step=0.3)
    return url


def follow(scene, name, port, flota=None, more="init: false"):
    repository = Repository(scene.folder / f"git-{name}/{name}")
    repository.commit({"compose.yml": STACK.format(more=more)})
    (flota or scene.flota)("stack", "follow", name, "--git", serve_git(scene, name, port), "--every", "5s")
    return repository


@row("network-mode-ignored", IN_PROCESS, "leaky", "network_mode: service:vpn is not supported")
def network_mode_from_an_earlier_release(scene):
    scene.service("leaky", "--label", "flota.stack.network-mode=service:vpn")
    scene.run_fix((yield))


@row("service-not-listening", "services", "hung", "service hung listens on no port.*--wait-for-ports 8000 would have")
def version_that_never_listens(scene):
    # With a health check, the update does not wait a minute for the port.
    check = ("--health-cmd", "true", "--health-interval", "2s", "--rollback-monitor", "1s")
    scene.service("hung", *check, script='[ "$HANGS" ] && exec sleep 1d; exec httpd -f -p 8000')
    wait_until(lambda: _has_listened(scene, "hung"), "the managers know its port", 120, step=1)
    scene.flota("service", "update", "--env-add", "HANGS=yes", "hung")
    scene.run_fix((yield), choose="rollback")


def _has_listened(scene, name):
    with LabSwarm(scene.lab) as swarm:
        tasks = swarm.control().ListTasks(ListTasksRequest(), timeout=30).tasks
    return any(task.service_annotations.name == name and task.status.container.listening_ports for task in tasks)
