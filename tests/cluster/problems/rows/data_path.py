"""Rows for ports without a listener, and for a reverse proxy that hangs."""

import json
import sys

from tests.cluster.problems.frame import IN_PROCESS, row
from tests.cluster.waiting import wait_until

SERVER = "exec httpd -f -h /etc -p {}"
REQUEST = """
import http.client, sys
connection = http.client.HTTPConnection(sys.argv[1], timeout=5)
connection.request("GET", "/hosts", headers={"Host": "front.test"})
print(connection.getresponse().status)
"""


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


@row("port-no-backend", IN_PROCESS, "vacant", "service vacant is scaled to zero")
def port_of_a_service_without_replicas(scene):
    scene.service("vacant", "--replicas", "0", "-p", "8099:80", script=SERVER.format(80))
    yield


@row("port-conflict", "services", "twin", "service twin: published port 8097/tcp hides busybox on w1")
def port_of_a_program_of_the_node(scene):
    scene.start("w1", "busybox", "httpd", "-f", "-p", "8097", "-h", scene.folder)
    scene.service("twin", "-p", "8097:80", "--constraint", "node.hostname==w1", script=SERVER.format(80))
    yield


@row("firewall-closed", "services", "exposed", "8098/tcp is closed by the firewall.*nftables on w1")
def port_that_a_firewall_closes(scene):
    chain = "chain input { type filter hook input priority 0; tcp dport 8098 drop; }"
    scene.nodes["w1"].exec(["nft", f"table inet own {{ {chain}; }}"])
    scene.service("exposed", "-p", "8098:80", script=SERVER.format(80))
    yield


@row("firewall-bypassed", IN_PROCESS, "legacy", "8096/tcp bypasses the firewall.*ufw on m1")
def port_from_before_the_upgrade(scene):
    scene.service("legacy", "-p", "8096:80", script=SERVER.format(80))
    scene.exempt_from_firewall("legacy", 8096)
    problem = yield
    scene.paste(problem)
    scene.report_exempt_ports()


@row("subnet-conflict", IN_PROCESS, "ingress", "collides with 10.0.0.0/24, an address or route of w9")
def route_into_the_ingress_network(scene):
    scene.add_node_with_route("w9", "10.0.0.0/24")
    yield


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

    def answers():
        done = w2.exec([sys.executable, "-c", REQUEST, w2.address], check=False)
        return done.stdout.strip() == "200"

    def process_id():
        running = w2.exec(["cat", "/run/flota/door/running"], check=False).stdout
        newest = w2.exec(["pgrep", "--newest", "--exact", "haproxy"], check=False).stdout.strip()
        return running and str(json.loads(running)["pid"]) == newest and newest

    wait_until(answers, "the route answers", step=0.5)
    w2.exec(["sh", "-c", f"kill -STOP {wait_until(process_id, 'the process with the route is recorded')}"])
    scene.run_fix((yield))
    wait_until(answers, "the route answers again", step=0.5)
