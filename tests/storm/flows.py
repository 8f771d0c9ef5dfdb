"""The storm's part `flows`: clients keep their sockets on every path, while tasks, networks and nodes come and go.

The clients are a task on w1 and a machine beside w1. The service `far` runs on w2, and on m1 when it is replaced or
scaled. `near` (an ingress port) and `host` (a host port, on the stack's own network) run on w1, and send first.
"""

import itertools
import json
import os
import shutil
import signal
import time
from dataclasses import dataclass, field
from pathlib import Path
from typing import NamedTuple

from tests.cluster.shared_folders import unbound_source
from tests.storm.checks import Row
from tests.storm.record import Record, now
from tests.storm.storm import Storm, repeated

# Source replacements that make the nodes rotate their keys throughout the storm.
KEY_ROTATION = {
    "flota.overlay.desired.tunnel_keys": [("LIFE = 12 * 3600.0", "LIFE = 30.0"), ("SETTLE = 60.0", "SETTLE = 15.0")]
}
_NODE, _NEIGHBOUR = "192.0.2.1", "192.0.2.2"
_FAR, _NEAR, _HOST = 7001, 7002, 7003
_LOOKUPS = "lookup:client:0"
_INSIDE = (*(f"{kind}:app_far:{_FAR}" for kind in ("tcp", "wait", "udp")), _LOOKUPS)
_OUTSIDE = (
    *(f"{kind}:{_NODE}:{port}" for kind in ("tcp", "wait", "udp") for port in (_FAR, _NEAR, _HOST)),
    *(f"reply:{_NODE}:{port}" for port in (_NEAR, _HOST)),
)
_LINK_NEIGHBOUR = f"""
ip netns add out; ip link add lan0 up type veth peer name eth0 netns out; ip address add {_NODE}/24 dev lan0
ip -n out address add {_NEIGHBOUR}/24 dev eth0; ip -n out link set eth0 up
"""


class Observation(NamedTuple):
    at: float
    is_answer: bool
    # The task that answered, as NODE-ID; or an address, or an error.
    text: str


@dataclass
class FlowRecord(Record):
    flows: dict[str, list[Observation]] = field(default_factory=lambda: {flow: [] for flow in _INSIDE + _OUTSIDE})
    # When each task's program last ran.
    last_alive: dict[str, float] = field(default_factory=dict)


class FlowStorm(Storm):
    record_kind = FlowRecord
    timeout = 90.0

    def run(self, seconds, faults):
        self._program = [
            "/usr/bin/python3",
            "-S",
            shutil.copy(Path(__file__).with_name("flow_programs.py"), self.folder),
        ]
        self._mounts = {path: "ro" for path in ("/usr", "/lib", "/lib64") if Path(path).exists()} | {self.folder: "rw"}
        (self.folder / "flows").touch()
        with (self.folder / "flows").open("rb") as file, repeated(lambda: self._read(file), 0.2):
            self._begin()
            for fault in self._series(faults, now() + seconds):
                if self.record.unrecovered:
                    break
                fault(self)
                self.wait_for_answers()
        self.record.files["flows"] = (self.folder / "flows").read_text()
        self._read_logs()

    def _read(self, file):
        while (line := file.readline()).endswith(b"\n"):
            at, flow, kind, text = line.decode().strip().split(" ", 3)
            if kind == "alive":
                self.record.last_alive[text] = float(at)
            else:
                self.record.flows[flow].append(Observation(float(at), kind == "answer", text))
        file.seek(-len(line), os.SEEK_CUR)

    def _begin(self):
        self.flota("network", "create", "--opt", "encrypted", "shared")
        self.flota("node", "update", "--label-add", "far=yes", "w2")
        clients = (
            f"setsid -f ip netns exec out {' '.join([*self._program, 'ask', *_OUTSIDE])} >/dev/null 2>&1 </dev/null"
        )
        self.lab.nodes["w1"].exec(["sh", "-ec", _LINK_NEIGHBOUR + clients])
        self._deploy("clients", {"client": self._service("shared", "ask", *_INSIDE)})
        self.deploy()
        self.wait_for_answers()
        self.record.began = now()

    def _service(self, network, *arguments, constraint="node.hostname==w1"):
        return {
            "image": "busybox:latest",
            "init": True,
            "command": [*self._program, *map(str, arguments)],
            "hostname": "{{.Node.Hostname}}-{{.Task.ID}}",
            "volumes": [
                f"{unbound_source(path) if mode == 'rw' else path}:{path}:{mode}" for path, mode in self._mounts.items()
            ],
            "networks": [network],
            "deploy": {"placement": {"constraints": [constraint]}},
        }

    def _deploy(self, stack, services):
        file = self.folder / f"{stack}.yml"
        file.write_text(json.dumps({"services": services, "networks": {"shared": {"external": True}}}))
        self.flota("stack", "deploy", "--detach", "--resolve-image", "never", "-c", str(file), stack)

    def deploy(self):
        def server(network, mode, port, *peer, **placement):
            ports = [{"target": port, "published": port, "protocol": kind, "mode": mode} for kind in ("tcp", "udp")]
            return self._service(network, "serve", port, *peer, **placement) | {"ports": ports}

        services = {
            "far": server("shared", "ingress", _FAR, constraint="node.labels.far==yes"),
            "near": server("shared", "ingress", _NEAR, _NEIGHBOUR),
            "host": server("default", "host", _HOST, _NEIGHBOUR),
        }
        self._deploy("app", services)

    def wait_for_answers(self, far_node=""):
        """Wait until every client gets a new answer; from `far`, by a task on `far_node`."""
        # A client may record an answer a moment after it has arrived.
        since = now() + 0.5

        def unanswered():
            for flow, seen in self.record.flows.items():
                node = far_node if flow.endswith(str(_FAR)) else ""
                if not (seen and seen[-1].at > since and seen[-1].is_answer and seen[-1].text.startswith(node)):
                    yield flow

        if not self.wait(lambda: not any(unanswered()), "every client gets answers"):
            self.record.unrecovered += [(now(), f"{flow} gets no answer") for flow in unanswered()]

    def restart_daemon(self, node):
        before = node.daemon
        os.kill(node.pid, signal.SIGHUP)
        self.wait(lambda: node.daemon not in ("", before), f"{node.name} starts a new daemon")

    def prepare_failover(self):
        """Lead all flows of `far` to w2, and let m1 take a replacement."""
        if not all(seen[-1].text.startswith("w2") for flow, seen in self.record.flows.items() if str(_FAR) in flow):
            self.flota("node", "update", "--label-add", "far=no", "m1")
            self.wait_for_answers("w2")
        self.flota("node", "update", "--label-add", "far=yes", "m1")


def update_servers(storm):
    with storm.event("the servers are updated"):
        for service in ("app_far", "app_near", "app_host"):
            storm.flota("service", "update", "--quiet", "--force", "--update-monitor", "1s", service)


def scale_servers(storm):
    with storm.event("far is scaled up and down"):
        for replicas in (storm.random.randint(2, 3), 1):
            storm.flota("service", "scale", f"app_far={replicas}")


def recreate_stack(storm):
    with storm.event("the stack is removed and deployed again"):
        storm.flota("stack", "rm", "--detach=false", "app")
        storm.deploy()


def change_policy(storm):
    with storm.event("far gets a policy that admits the client, and loses it"):
        add, remove = "--allow-from-add", "--allow-from-rm"
        for flags in ((add, "clients_client"), (remove, "clients_client", add, "*"), (remove, "*")):
            storm.flota("service", "update", "--quiet", *flags, "app_far")
            storm.wait_for_answers()


def flush_rules(storm):
    with storm.event("the rulesets of w1 and w2 are flushed"):
        for node in map(storm.lab.nodes.get, ("w1", "w2")):
            node.exec(["nft", "flush", "ruleset"])
            restored = ["nft", "get", "element", "inet", "flota", "published", f"{{ tcp . {_FAR} }}"]
            storm.wait(lambda: node.exec(restored, check=False).returncode == 0, "the rules are restored")  # noqa: B023


def restart_flota(storm):
    node = storm.lab.nodes[storm.random.choice(("w1", "w1", "w2", "m1"))]
    with storm.fault(f"flota restarts on {node.name}", [node.name]):
        storm.restart_daemon(node)


def pause_node(storm):
    storm.prepare_failover()
    with storm.fault("w2 is silent for 10 s", ["w2"]):
        storm.lab.partition(["w2"], storm.others(["w2"]))
        time.sleep(10)
        storm.lab.heal()


def lose_managers(storm):
    storm.prepare_failover()
    with storm.fault("w2 loses its managers for 40 s", ["w2"]):
        storm.lab.partition(["w2"], storm.managers)
        time.sleep(40)
        storm.wait_for_answers()
        storm.lab.heal()


def lose_node(storm):
    storm.prepare_failover()
    with storm.fault("w2 is off until all flows have left it", ["w2"]):
        storm.lab.kill("w2")
        storm.wait_for_answers("m1")
        storm.lab.start("w2")


FAULTS = (
    *(update_servers, scale_servers, recreate_stack, change_policy),
    *(flush_rules, restart_flota, pause_node, lose_managers, lose_node),
)
SHORT_HISTORY = (flush_rules, restart_flota, recreate_stack, lose_node)


def _changes(record, flow):
    """Yield an answer and the next observation, wherever they differ."""
    pairs = itertools.pairwise(record.flows[flow])
    return ((old, new) for old, new in pairs if old.is_answer and old.text != new.text and new.at > record.began)


def cut_flows(record):
    for flow in record.flows.keys() - {_LOOKUPS}:
        for old, new in _changes(record, flow):
            if record.last_alive.get(old.text, 0) > new.at:
                yield new.at, f"{flow} left the living task {old.text}: {new.text}"


def failed_lookups(record):
    return ((new.at, new.text) for _, new in _changes(record, _LOOKUPS))


ROWS = (
    Row("flows that outlived their path, other timeouts", lambda record: record.unrecovered),
    Row("flows to a living task that were cut", cut_flows, lambda record: sum(map(bool, record.flows.values()))),
    Row("look-ups that failed or lied", failed_lookups, lambda record: len(record.flows[_LOOKUPS])),
    Row("exceptions in the nodes' logs", lambda record: record.defects),
)
