"""Rows for the conditions that nodes report."""

import json
import sys

from tests.cluster.problems.frame import row
from tests.cluster.waiting import wait_until
from tests.cluster.wireguard_clock import set_wireguard_clock

# A FUSE file system that never answers lookups. The callers cannot be killed until the server exits.
HANGING_SHARE = """
import ctypes, os, struct, sys
fuse = os.open("/dev/fuse", os.O_RDWR)
options = f"fd={fuse},rootmode=40000,user_id=0,group_id=0".encode()
assert ctypes.CDLL(None).mount(b"share", sys.argv[1].encode(), b"fuse", 0, options) == 0
if child := os.fork():
    sys.exit(print(child))
os.closerange(0, 3)
LOOKUP, FORGET, GETATTR, INIT, INTERRUPT = 1, 2, 3, 26, 36
DIRECTORY = struct.pack("<QQ6Q10I", 3600, 0, 1, *[0] * 8, 0o40755, 2, *[0] * 5)
ANSWERS = {INIT: struct.pack("<6I", 7, 22, 0, 0, 0, 4096), GETATTR: DIRECTORY}
while True:
    opcode, unique = struct.unpack_from("<IQ", os.read(fuse, 1 << 20), 4)
    if opcode not in (LOOKUP, FORGET, INTERRUPT):
        body = ANSWERS.get(opcode, b"")
        os.write(fuse, struct.pack("<IiQ", 16 + len(body), 0 if body else -38, unique) + body)
"""


def on(node):
    return "--constraint", f"node.hostname=={node}"


def in_ingress(scene, node, *command):
    network_id = json.loads(scene.flota("network", "inspect", "ingress"))[0]["Id"]
    namespace = f"/run/flota/netns/net-{network_id}"
    # The namespace exists once a port is published.
    wait_until(
        lambda: not scene.nodes[node].exec(["nsenter", f"--net={namespace}", *command], check=False).returncode,
        namespace,
    )


@row(
    "data-path-loss",
    "conditions",
    "m1",
    "between node m1 and w1 is lost: .* bytes are lost and small ones pass",
    shows=r"from m1 to w1, packets of more than \d+ bytes are lost",
)
def large_packets_are_lost(scene):
    scene.service("far", "-p", "8081:80", *on("w1"))
    rule = f"ip saddr {scene.nodes['m1'].address} udp dport 51822 meta length gt 1400 drop"
    chain = f"chain fault {{ type filter hook prerouting priority raw; {rule}; }}"
    scene.nodes["w1"].exec(["nft", f"table inet fault {{ {chain}; }}"])
    yield
    scene.nodes["w1"].exec(["nft", "delete table inet fault"])


@row(
    "load-balancer-loss",
    "conditions",
    "w3",
    "published port 8082 of service near loses traffic",
    shows="port 8082 of near .*w3",
)
def rules_of_a_port_are_removed(scene):
    scene.service("near", "-p", "8082:80", *on("w3"), script="exec httpd -f")
    in_ingress(scene, "w3", "nft", "flush chain inet flota pub_tcp_8082")
    yield


@row(
    "network-not-applied",
    "conditions",
    "m1",
    "cannot apply network ingress: neighbour entry",
    stage=1,
    shows="neighbour entry.*Invalid argument",
)
def kernel_refuses_a_neighbour(scene):
    scene.service("first", "-p", "8083:80", *on("w2"))
    in_ingress(scene, "m1", "sysctl", "-w", "net.ipv6.conf.br0.disable_ipv6=1")
    scene.flota("service", "scale", "first=2")
    yield
    in_ingress(scene, "m1", "sysctl", "-w", "net.ipv6.conf.br0.disable_ipv6=0")


@row("task-stuck", "conditions", "w1", "do not end after SIGKILL", shows=r'"Source": ".*/share"')
def share_hangs(scene):
    w1, share = scene.nodes["w1"], scene.folder / "share"
    share.mkdir()
    server = w1.exec([sys.executable, "-c", HANGING_SHARE, str(share)]).stdout.strip()
    mount = ("--mount", f"type=bind,source={share},target=/share")
    scene.service("hung", *mount, *on("w1"), script="exec cat /share/file")
    scene.flota("service", "scale", "-d", "hung=0")
    yield
    w1.exec(["sh", "-c", f"kill {server}"])


@row("logs-not-shipped", "conditions", "w2", "cannot ship logs to syslog", shows="127.0.0.1.*5140")
def collector_is_down(scene):
    collector = ("--log-driver", "syslog", "--log-opt", "syslog-address=tcp://127.0.0.1:5140")
    scene.service("chatty", *collector, *on("w2"), script="echo hello; exec sleep 1d")
    yield
    scene.service("collector", "--network", "host", *on("w2"), script="exec nc -ll -p 5140 -e cat")


@row("logs-not-shipped", "conditions", "w1", "cannot ship logs to gelf", shows="127.0.0.1.*5141")
def address_of_the_collector_is_wrong(scene):
    scene.service("graylog", "--network", "host", *on("w1"), script="sleep 1d | nc -l -p 5142")
    collector = ("--log-driver", "gelf", "--log-opt", "gelf-address=tcp://127.0.0.1:5141")
    scene.service("mistyped", *collector, "--env", "LINE=backlog", *on("w1"), script="echo $LINE; exec sleep 1d")
    yield
    corrected = ("--log-driver", "gelf", "--log-opt", "gelf-address=tcp://127.0.0.1:5142")
    scene.flota("service", "update", "-d", *corrected, "--env-add", "LINE=new", "mistyped")
    wait_until(
        lambda: "backlog" in scene.flota("service", "logs", "--format", "json", "graylog"), "the backlog", 120, step=2
    )


@row("logs-dropped", "conditions", "w2", "dropped logs of refused: Loki answers 400", shows="Loki answers 400")
def collector_refuses_lines(scene):
    answer = r'read request; printf "HTTP/1.0 400 Bad Request\r\nContent-Length: 0\r\n\r\n"; cat >/dev/null'
    scene.service("loki", "--network", "host", *on("w2"), script=f"exec nc -ll -p 3100 -e sh -c '{answer}'")
    collector = ("--log-driver", "loki", "--log-opt", "loki-url=http://127.0.0.1:3100/loki/api/v1/push")
    scene.service("refused", *collector, *on("w2"), script="while echo hello; do sleep 2; done")
    yield
    scene.flota("service", "rm", "refused")


@row("node-component-failing", "conditions", "m1", "the dashboard keeps failing", shows="8641.*already in use")
def port_of_the_dashboard_is_taken(scene):
    scene.service("squatter", "--network", "host", *on("m1"), script="exec httpd -f -p 8641")
    scene.flota("swarm", "update", "--dashboard", "8641")
    yield
    scene.flota("service", "rm", "squatter")


@row("clock-skew", "conditions", "w2", r"its clock is \d+ s ahead of the leader's")
def clock_is_fast(scene):
    scene.fault("w2", "clock").write_text("30")
    set_wireguard_clock(scene.nodes["w2"], 30)
    problem = yield
    scene.run_fix(problem)
    set_wireguard_clock(scene.nodes["w2"], 0)


@row(
    "node-certificate-not-renewed",
    "conditions",
    "w3",
    "renewal: .*Read-only file system",
    stage=1,
    shows="Read-only file system.*cannot renew",
)
def identity_is_read_only(scene):
    w3 = scene.nodes["w3"]
    identity = w3.disk / "flota/identity"
    w3.exec(["mount", "--bind", "-o", "ro", str(identity), str(identity)])
    scene.flota("swarm", "ca", "--rotate", "--detach")
    yield
    before = (identity / "cert.pem").read_bytes()
    w3.exec(["umount", str(identity)])
    wait_until(lambda: (identity / "cert.pem").read_bytes() != before, "the node renews its certificate", 120)


# tests/cluster/stacks/test_take_over_plan.py has a real Docker, whose firewall rules would disturb the other rows.
DOCKER_SOCKET = """
import socket
server = socket.create_server("/run/docker.sock", family=socket.AF_UNIX)
while True:
    with server.accept()[0] as client, open("/run/docker-containers", "rb") as listed:
        is_list = client.recv(4096).startswith(b"GET /containers/json")
        client.sendall(b"HTTP/1.0 200 OK\\r\\n\\r\\n" + listed.read() if is_list else b"HTTP/1.0 404\\r\\n\\r\\n")
"""


@row("docker-second-writer", "services", "m1", "Docker's container old-db writes to .*/shared-rows, and so does ledger")
def second_writer(scene):
    (folder := scene.folder / "shared-rows").mkdir()
    scene.service("ledger", *on("m1"), "--mount", f"type=bind,source={folder},target=/data")
    listed = [{"Names": ["/old-db"], "Mounts": [{"Type": "bind", "Source": str(folder), "RW": True}]}]
    scene.nodes["m1"].exec(["tee", "/run/docker-containers"], input=json.dumps(listed))
    scene.start("m1", sys.executable, "-c", DOCKER_SOCKET)
    yield
