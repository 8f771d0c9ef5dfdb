"""A swarm of one machine needs no network, but a manager of a larger one does."""

import pytest

from tests.cluster.waiting import wait_until

IMAGE = "localhost:5999/web"
UNPLUG = "ip address flush dev eth0; ip link set eth0 down"
WIFI = "ip link add wlan0 up type bridge; ip address add 192.0.2.7/24 dev wlan0; ip route add default dev wlan0"
FREEZE = "file=/sys/fs/cgroup/freezer/flota/freezer.state; [ ! -e $file ] || echo FROZEN >$file"


def states(manager):
    return manager.flota("node", "ls", "--format", "{{.Hostname}} {{.Status}}", check=False).splitlines()


def serve(node, port):
    create = ("service", "create", "-d", "--no-resolve-image", "--stop-signal=KILL", "-p", f"{port}:80")
    wait_until(lambda: node.flota(*create, IMAGE, "httpd", "-f", "-h", "/etc", check=False), "a service", step=1)
    get = ["curl", "--noproxy", "*", "-sfm", "2", f"http://127.0.0.1:{port}/hosts"]
    wait_until(lambda: not node.exec(get, check=False).returncode, f"port {port} answers", step=0.5)


@pytest.mark.slow
@pytest.mark.parametrize("listen", ["0.0.0.0", "eth0"])
def test_the_only_node_starts_tasks_with_no_address_or_another_one(make_lab, listen):
    lab = make_lab(1, 0, swarm=False)
    m1 = lab.nodes["m1"]
    m1.flota("swarm", "init", "--advertise-addr", "eth0", "--listen-addr", listen)
    m1.flota("image", "tag", "busybox:latest", IMAGE)
    m1.exec(["sh", "-ec", UNPLUG])
    serve(m1, 8080)
    # SIGHUP restarts the daemon.
    before = m1.exec(["pgrep", "-f", "flota.worker"]).stdout
    m1.exec(["sh", "-ec", f"{WIFI}; kill -HUP 1"])
    wait_until(lambda: m1.exec(["pgrep", "-f", "flota.worker"], check=False).stdout not in ("", before), "a restart")
    serve(m1, 8081)
    assert states(m1) == ["m1 Ready"]
    # This is the command that `node add` names.
    m1.flota("swarm", "join", "--advertise-addr", "192.0.2.7", "192.0.2.7")
    wait_until(lambda: "192.0.2.7:2377" in m1.flota("swarm", "join-token", "worker", check=False), "a move", step=1)

    m1.exec(["sh", "-ec", FREEZE])
    lab.kill("m1")
    assert not m1.running


@pytest.mark.slow
def test_a_manager_that_is_cut_off_is_down_for_the_others(make_lab):
    lab = make_lab(3, 0)
    lab.nodes["m1"].exec(["sh", "-ec", UNPLUG])
    wait_until(lambda: states(lab.nodes["m2"]) == ["m1 Down", "m2 Ready", "m3 Ready"], "m1 is down", step=1)
