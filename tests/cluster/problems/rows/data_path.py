"""Rows for ports without a listener, and for a reverse proxy that hangs."""

import json

from tests.cluster.problems.frame import row
from tests.cluster.waiting import wait_until

SERVER = "exec httpd -f -h /etc -p {}"


@row("port-no-backend", "services", "local", "port 8091 refuses connections.*service local", shows="listens at port 80")
def listens_only_on_loopback(scene):
    scene.service("local", "-p", "8091:80", script=SERVER.format("127.0.0.1:80"))
    yield
    scene.flota("service", "update", "--args", f"sh -c '{SERVER.format(80)}'", "local")


@row("port-no-backend", "services", "direct", "port 8092 refuses connections.*service direct", shows="at port 81")
def wrong_port_in_host_mode(scene):
    scene.service("direct", "-p", "mode=host,published=8092,target=81", script=SERVER.format(80))
    yield
    scene.flota("service", "update", "--args", f"sh -c '{SERVER.format(81)}'", "direct")


def only_w2_runs_the_proxy(scene):
    wait_until(
        lambda: scene.flota("swarm", "update", "--front-door-constraint", "node.hostname==w2", check=False), "an update"
    )


@row("route-no-backend", "conditions", "behind", "no program listens at port 80.*service behind", shows="at port 80")
def wrong_port_on_a_node_without_the_proxy(scene):
    only_w2_runs_the_proxy(scene)
    scene.service("behind", "--route", "behind.test", "--constraint", "node.hostname==w3", script=SERVER.format(8080))
    yield
    scene.flota("service", "update", "--route-rm", "behind.test", "--route-add", "behind.test,port=8080", "behind")


@row("proxy-down", "conditions", "w2", "w2 answers no routes: HAProxy hangs", stage=1)
def proxy_hangs(scene):
    w2 = scene.nodes["w2"]
    scene.service("front", "--route", "front.test", "--constraint", "node.hostname==w2", script=SERVER.format(80))
    request = ["busybox", "wget", "-qO-", "-T", "2", "--header", "Host: front.test", f"http://{w2.address}/hostname"]
    wait_until(lambda: w2.exec(request, check=False).returncode == 0, "the route answers", step=0.5)
    running = wait_until(lambda: w2.exec(["cat", "/run/flota/door/running"]).stdout, "HAProxy's state is saved")
    w2.exec(["sh", "-c", f"kill -STOP {json.loads(running)['pid']}"])
    scene.run_fix((yield))
    wait_until(lambda: w2.exec(request, check=False).returncode == 0, "the route answers again", step=0.5)
