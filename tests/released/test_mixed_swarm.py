"""A swarm of the previous release is upgraded step by step, and the clients of both releases work at each step.

The tests share one lab and must run in order. Services have the default settings for updates.
"""

import itertools
import socket
import sys
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager
from pathlib import Path

import pytest

from flota.lab import Lab, layout
from flota.specs import features
from flota.v1.control_pb2 import GetClusterRequest
from flota.v1.types_pb2 import TASK_STATE_RUNNING
from tests.cluster.labs import fork_commands
from tests.cluster.swarm import LabSwarm
from tests.cluster.waiting import wait_until
from tests.needs import TOOLS
from tests.released import disks
from tests.released.checks import DOCKER, Visitor, routed
from tests.released.versions import PREVIOUS

pytestmark = [
    pytest.mark.xdist_group("released-mixed"),
    pytest.mark.timeout(600),
    pytest.mark.needs("root", "haproxy", "docker"),
]
CURRENT = Path(sys.prefix)
API_MODULE, CHECKER_MODULE = "flota.docker_api", "flota.reverse_proxy.password_checker"
PAGE = "steady\n"
# The hash of the password "sesame".
SESAME = "$apr1$released$foGAxvoEBlpvAi8haPEvY1"
SERVER = "[ $V != broken ] && mkdir /w && echo $V >/w/index.html && exec httpd -f -p 80 -h /w"
COMPOSE = """
services:
  web:
    image: busybox
    init: true
    command: [sh, -c, '{server}']
    environment: {{V: {version}}}
    ports: ["{port}:80"]
    deploy: {{replicas: 2}}
"""
# It admits the port of `steady`, whose visitors must not notice the upgrade, and denies those of the firewall's test.
FIREWALL = "table inet own { chain input { type filter hook input priority 0; tcp dport { 8081, 8090-8092 } drop; }; }"
_versions = (f"v{number}" for number in itertools.count(1))


class Mixed:
    """A manager and a worker. The stack `steady` and the service `everywhere` never change."""

    def __init__(self, swarm, folder, previous):
        self.swarm, self.lab, self.folder, self.previous = swarm, swarm.lab, folder, previous
        self.m1, self.w1 = self.lab.nodes.values()
        self.first_tasks = None

    def run_container(self, port):
        options = ("--detach", "--init", f"--publish={port}:80", "--env=V=alone")
        self.w1.exec([*DOCKER, "run", *options, "busybox", "sh", "-c", SERVER])

    def run(self, client, *arguments, check=True):
        return self.m1.exec([str(client / "bin/flota"), *arguments], check=check)

    def deploy(self, client, stack, port, version, check=True):
        file = self.folder / f"{stack}.yml"
        file.write_text(COMPOSE.format(server=SERVER.replace("$", "$$"), version=version, port=port))
        return self.run(client, "stack", "deploy", "-c", str(file), stack, check=check)

    def create(self, client, name, version, *options):
        options = ("--quiet", "--name", name, "--init", "--env", f"V={version}", *options)
        self.run(client, "service", "create", *options, "busybox", "sh", "-c", SERVER)

    def running(self, service):
        return [task for task in self.swarm.tasks(service) if task.status.state == TASK_STATE_RUNNING]

    def steady_tasks(self):
        tasks = (*self.running("steady_web"), *self.running("everywhere"))
        return {task.id: task.status.container.pid for task in tasks}

    def versions(self):
        return {name: node.description.engine.version for name, node in self.swarm.nodes().items()}

    def feature_level(self):
        return self.swarm.control().GetCluster(GetClusterRequest(), timeout=30).cluster.feature_level

    def add_route(self, client, host, *fields):
        route = ",".join((host, "port=80", *fields))
        self.run(client, "service", "update", "--detach", "--route-add", route, "everywhere")

    def wait_for_route(self, host, login=""):
        for node in (self.m1, self.w1):
            wait_until(
                lambda node=node: routed(node.address, host, str(self.folder / "root.pem"), login=login) == PAGE,
                f"{node.name} serves {host}",
                step=0.5,
            )


@pytest.fixture(scope="module")
def mixed(tmp_path_factory):
    folder = tmp_path_factory.mktemp("mixed")
    previous = disks.release(folder, PREVIOUS)
    disks.give_own_version(folder)

    def install_previous(root):
        for name in ("m1", "w1"):
            (root / name).mkdir()
            layout.set_interpreter(root / name, previous / "bin/python")

    with pytest.MonkeyPatch.context() as patched:
        patched.setenv("PATH", str(Path(TOOLS["haproxy"]).parent), prepend=":")
        with Lab.up("rel-mixed", 1, 1, furnish=install_previous) as lab, LabSwarm(lab) as swarm:
            fork_commands(lab)
            # A busy machine takes long to start a daemon.
            lab._form([], swarm=True, heartbeat=10, say=print)
            one = Mixed(swarm, folder, previous)
            for node in (one.m1, one.w1):
                node.exec(["nft", FIREWALL])
            one.run(previous, "swarm", "update", "--internal-domain", "lan")
            with ThreadPoolExecutor() as threads:
                started = [
                    threads.submit(one.deploy, previous, "steady", 8080, "steady"),
                    threads.submit(
                        one.create, previous, "everywhere", "steady", "--mode=global", "--route=a.lan,port=80"
                    ),
                    threads.submit(one.create, previous, "web", "v0", "--replicas=2", "--publish=8081:80"),
                    threads.submit(one.deploy, previous, "shop", 8082, "v0"),
                ]
            one.run_container(8091)
            for command in started:
                command.result()
            (folder / "root.pem").write_text(one.run(previous, "swarm", "ca", "--internal").stdout)
            one.wait_for_route("a.lan")
            one.first_tasks = one.steady_tasks()
            assert len(one.first_tasks) == 4
            yield one


@contextmanager
def files_replaced(folder):
    """Put the current code where the release in `folder` is installed, as a package manager does before the restart."""
    source = folder / "source"
    kept = source.rename(folder / "replaced")
    source.symlink_to(disks.ROOT)
    try:
        yield
    finally:
        source.unlink()
        kept.rename(source)


def check_updates(mixed, client):
    """`service update` and `stack deploy` succeed once all tasks are replaced, and fail if the new tasks exit."""

    def update(version, check):
        return mixed.run(client, "service", "update", "--env-add", f"V={version}", "web", check=check)

    def deploy(version, check):
        return mixed.deploy(client, "shop", 8082, version, check)

    def good_then_broken(change, service, version):
        change(version, check=True)
        assert [list(task.spec.container.env) for task in mixed.running(service)] == [[f"V={version}"]] * 2
        failed = change("broken", check=False)
        assert failed.returncode == 1
        assert f"service {service} does not converge: service update paused" in failed.stderr
        assert "exit code 1" in failed.stderr

    with ThreadPoolExecutor() as threads:
        checks = [
            threads.submit(good_then_broken, change, service, next(_versions))
            for change, service in ((update, "web"), (deploy, "shop_web"))
        ]
    for check in checks:
        check.result()


def processes(node, word):
    """The ids of the node's processes that have `word` in their command line."""
    listed = node.exec(["ps", "-eww", "-o", "pid=,args="]).stdout.splitlines()
    return [line.split()[0] for line in listed if word in line]


def test_a_daemon_whose_files_were_replaced_starts_its_helper_processes(mixed):
    assert set(mixed.versions().values()) == {PREVIOUS}
    assert not processes(mixed.m1, API_MODULE)
    mixed.add_route(mixed.previous, "guarded.lan", *(f"user={user}:{SESAME}" for user in ("ann", "bob", "eve")))
    mixed.wait_for_route("guarded.lan", "bob:sesame")
    (checker,) = processes(mixed.w1, "password_checker")
    with files_replaced(mixed.folder):
        assert "steady_web" in mixed.m1.exec([*DOCKER, "service", "ls"]).stdout
        mixed.w1.exec(["sh", "-c", f"kill -KILL {checker}"])
        mixed.add_route(CURRENT, "b.lan")
        # Each check has its own user, so that no cached result can answer it.
        mixed.wait_for_route("guarded.lan", "ann:sesame")
    assert processes(mixed.m1, API_MODULE)
    assert processes(mixed.w1, CHECKER_MODULE) not in ([], [checker])


def test_the_current_client_updates_under_the_previous_leader(mixed):
    check_updates(mixed, CURRENT)


def test_an_upgraded_leader_replaces_no_task(mixed):
    with Visitor(mixed.lab, PAGE) as visitor:
        mixed.lab.upgrade("m1", CURRENT)
    assert visitor.lost == []
    for client in (CURRENT, mixed.previous):
        mixed.deploy(client, "steady", 8080, "steady")
    assert mixed.steady_tasks() == mixed.first_tasks


def test_the_previous_client_updates_under_the_current_leader_with_a_previous_worker(mixed):
    assert mixed.versions()["w1"] == PREVIOUS != mixed.versions()["m1"]
    check_updates(mixed, mixed.previous)


def test_an_upgraded_worker_adopts_its_tasks_and_its_reverse_proxy(mixed):
    checker = processes(mixed.w1, "password_checker")
    with Visitor(mixed.lab, PAGE) as visitor:
        mixed.lab.upgrade("w1", CURRENT)
        mixed.add_route(CURRENT, "later.lan")
        mixed.wait_for_route("later.lan")
    assert visitor.lost == []
    mixed.wait_for_route("guarded.lan", "eve:sesame")
    assert routed(mixed.w1.address, "guarded.lan", str(mixed.folder / "root.pem"), login="ann:wrong") != PAGE
    assert processes(mixed.w1, "password_checker") == checker
    wait_until(lambda: len(processes(mixed.w1, "haproxy.cfg")) == 1, "one HAProxy is left", step=0.5)
    assert mixed.steady_tasks() == mixed.first_tasks


def test_the_firewall_decides_about_ports_from_before_and_after_the_upgrade(mixed):
    def answers(number):
        with socket.socket() as client:
            client.settimeout(1)
            return client.connect_ex((mixed.w1.address, number)) == 0

    mixed.run(CURRENT, "service", "update", "--quiet", "--publish-add=8090:80", "everywhere")
    mixed.run_container(8092)
    wait_until(lambda: "port 8090/tcp is closed" in mixed.run(CURRENT, "status").stdout, "8090 is closed", step=1)
    denied = (8081, 8090, 8091, 8092)
    assert [number for number in (8080, *denied) if answers(number)] == [8080]
    mixed.w1.exec(["nft", "insert rule inet own input tcp dport { 8081, 8090-8092 } accept"])
    wait_until(lambda: all(map(answers, denied)), "the admitted ports answer")


def test_the_previous_client_updates_at_the_current_feature_level(mixed):
    """Must run last. The level rises only ten minutes after an upgrade, so m1 starts a new swarm."""
    mixed.lab.kill("w1")
    mixed.m1.flota("swarm", "leave", "--force")
    mixed.m1.flota("swarm", "init", "--advertise-addr", mixed.m1.address)
    assert mixed.feature_level() == features.LEVEL
    mixed.create(mixed.previous, "web", "v0", "--replicas=2", "--publish=8081:80")
    check_updates(mixed, mixed.previous)
    # A current worker waits until a replacement listens, so the failed updates stopped at their first task.
    assert [len(mixed.running(service)) for service in ("web", "shop_web")] == [1, 1]
