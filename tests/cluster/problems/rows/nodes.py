"""Rows for nodes and managers."""

import json
import shutil
import time

from tests.cluster.problems.frame import IN_PROCESS, row
from tests.cluster.waiting import wait_until


@row("node-down", "nodes", "w1", "node w1 is lost")
def machine_that_is_gone(scene):
    scene.lab.kill("w1")
    yield


@row("node-disconnected", "advice", "w2", "node w2 is disconnected.*unwatched")
def daemon_that_does_not_start(scene):
    scene.service("unwatched", "--constraint", "node.hostname==w2")
    scene.fault("w2", "daemon-hangs").touch()
    scene.nodes["w2"].exec(["sh", "-c", "kill -HUP 1"])
    yield
    assert "0/1 (1 unknown)" in scene.flota("service", "ls", "--filter", "name=unwatched")


@row("node-offline", "advice", "w3", "node w3 has left the swarm")
def node_that_left(scene):
    scene.nodes["w3"].flota("swarm", "leave")
    yield


@row("node-disk-full", "nodes", "w2", "the disk of node w2 is (nearly )?full", stage=1, shows=r"w2 .*\b(9\d|100) ?%")
def full_disk(scene):
    w2 = scene.nodes["w2"]
    state = w2.disk / "flota"
    # The mount is in the node's own namespace, and disappears with the node.
    small = f"mkdir /run/small && mount -t tmpfs -o size=32m small /run/small && cp -a {state}/. /run/small"
    w2.exec(["sh", "-c", f"{small} && mount --bind /run/small {state} && ! cat /dev/zero >{state}/filler"])
    yield
    w2.exec(["rm", f"{state}/filler"])


@row("node-address", "nodes", "w2", "w2 advertises 10.99.0.1")
def wrong_address(scene):
    scene.nodes["w2"].flota("swarm", "join", "--advertise-addr", "10.99.0.1", scene.nodes["m1"].address)
    yield


@row("node-clone", "nodes", "w3", "is a clone of w3")
def clone(scene):
    original, copy = scene.nodes["w3"], scene.nodes["w4"]
    scene.lab.kill("w4")
    shutil.rmtree(copy.disk / "flota/identity")
    shutil.copytree(original.disk / "flota/identity", copy.disk / "flota/identity", symlinks=True)
    shutil.copy(original.disk / "flota/node.json", copy.disk / "flota")
    scene.lab.start("w4")
    problem = yield
    wait_until(lambda: "is a clone and takes no part" in copy.flota("doctor", check=False), "the clone knows", step=0.5)
    scene.run_fix(problem, on="w4")


@row("node-hostname-shared", "nodes", "w4", "the hostname w4 is ambiguous", stage=1)
def machine_that_joins_again(scene):
    w4 = scene.nodes["w4"]
    w4.flota("swarm", "leave", check=False)
    # With its old address, the machine would replace its old node instead of duplicating the hostname.
    address = f"{w4.address.rpartition('.')[0]}.99"
    w4.exec(["sh", "-c", f"ip address del {w4.address}/24 dev eth0; ip address add {address}/24 dev eth0"])
    w4.flota(
        "swarm",
        "join",
        "--token",
        scene.flota("swarm", "join-token", "-q", "worker").strip(),
        scene.nodes["m1"].address,
    )
    problem = yield
    scene.wait_until_down("w4")
    scene.run_fix(problem)


@row("manager-count", "advice", "swarm", "only one manager", stage=1)
def single_manager(scene):
    scene.run_fix((yield))
    wait_until(
        lambda: json.loads(scene.flota("status", "--format", "json"))["Managers"]["Total"] == 3, "three managers"
    )


@row("no-notifier", IN_PROCESS, "swarm", "no notifier")
def no_notifier(scene):
    scene.service("watched", "--replicas", "0")
    scene.run_fix((yield), URL="json://127.0.0.1:1/")


@row(
    "manager-unreachable",
    "managers",
    "m3",
    "manager m3 is unreachable; 2 of 3",
    shows=":2377 cannot be reached",
    first="open 2377/tcp",
)
def firewall_between_managers(scene):
    m3 = scene.nodes["m3"]
    chain = "add chain inet wall in { type filter hook input priority 0; }"
    m3.exec(["nft", f"add table inet wall; {chain}; add rule inet wall in iif eth0 tcp dport 2377 drop"])
    yield
    scene.flota("problem", "ack", "--for", "1h", "--reason", "new firewall", "manager-unreachable", "m3")
    wait_until(lambda: "FLOTA OK - 1 acknowledged" in scene.flota("status", "--check", check=False), "no alarm", step=1)
    entry = "manager-unreachable m3 for 3600s: new firewall"
    wait_until(lambda: entry in scene.flota("audit", "--format", "json"), "the audit log has it", step=1)
    m3.exec(["nft", "delete table inet wall"])


@row("manager-stalled", "managers", "m3", "manager m3 answers but stores nothing", stage=1)
def hanging_disk(scene):
    scene.fault("m3", "disk-hangs").touch()
    scene.flota("node", "update", "--label-add", "change=1", "m1")
    scene.run_fix((yield))
    scene.fault("m3", "disk-hangs").unlink()


@row("manager-diverged", IN_PROCESS, "m2", "manager m2 has another state")
def diverged_manager(scene):
    scene.add_diverged_manager("m2")
    yield


@row("manager-log-set-aside", IN_PROCESS, "m3", "may lack changes from its former log")
def log_set_aside(scene):
    scene.add_node_with_conflicting_log("m3")
    yield


@row("manager-disk-slow", "managers", "m2", "manager m2 has a slow disk", stage=2, shows="the disk is slow")
def slow_disk(scene):
    scene.fault("m2", "disk-is-slow").touch()
    writes = 'while [ -e "$0" ]; do flota node update --label-add "at=$(date +%s)" m2; sleep 10; done'
    scene.start("m1", "sh", "-c", writes, scene.fault("m2", "disk-is-slow"))
    try:
        yield
    finally:
        scene.fault("m2", "disk-is-slow").unlink()


@row("task-lease-expired", "managers", "leased", "of service leased was killed", stage=2, shows="renew its lease")
def partition_longer_than_a_lease(scene):
    scene.service("leased", "--mount", "source=leased,target=/data,copies=2,lease=10s")
    scene.lab.partition(["m1"], ["m2", "m3"])
    scene.lab.partition(["m2"], ["m3"])
    time.sleep(15)
    scene.lab.heal()
    yield
    scene.flota("service", "rm", "leased")


@row("leader-outage", "managers", "swarm", "the swarm had no leader for", stage=2, shows="seconds_without_leader")
def time_without_a_leader(scene):
    """The partition of the previous row causes this problem too."""
    yield


@row("no-leader", "managers", "swarm", "the swarm has no leader", stage=3)
def lost_quorum(scene):
    scene.lab.kill("m2")
    scene.lab.kill("m3")
    yield
    checked = scene.nodes["m1"].exec(["flota", "status", "--check"], check=False)
    assert (checked.returncode, checked.stdout.startswith("FLOTA CRITICAL")) == (2, True)
