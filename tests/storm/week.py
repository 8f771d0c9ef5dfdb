"""The storm's part `releases`: a week of a team's commits and image pushes.

The stack runs PostgreSQL and nginx, and is deployed automatically from a git repository and a registry.

The invariants are those of tests/simulation/releases. Every container writes its start and a heartbeat to a named
pipe, so the checks know what runs without asking flota. The pipe is in a read-only mount, because flota does not roll
back a service that can write to storage. The seed chooses the order of the episodes and the drained node.
"""

import json
import os
import subprocess
import time
from contextlib import ExitStack, suppress
from dataclasses import dataclass, field
from typing import NamedTuple

from flota.lab import busybox
from tests.addresses import free_address
from tests.cluster.git_sync.repository import Repository
from tests.cluster.images.registry import Registry
from tests.storm import checks
from tests.storm.record import Record, now
from tests.storm.storm import Storm, repeated
from tests.storm.workloads import PSQL, WORKLOADS
from tests.unit.worker.images.making import MadeImage, tar

# Seconds after its last heartbeat for which a container counts as running.
_HEARTBEAT_TIMEOUT = 4.0
_APPLICATION = ("web", "worker", "report")
_NOTE = 'read -r time _ </proc/uptime; echo "$time $ROLE $VERSION {}" >>/storm/notes\n'
_HEARTBEAT = f"while :; do {_NOTE.format('alive')}sleep 1; done &\n"
_START = _NOTE.format("start") + '[ "$FLAW" != "$ROLE" ] || exit 1\n'
_SCRIPTS = {
    "db": f"""{_START}[ "$(cat /data/format || echo 0)" -le "$VERSION" ] || exit 1
echo "$VERSION" >/data/format
{_HEARTBEAT}{WORKLOADS["db"].script}""",
    "migrate": f"""ROLE=migration
{_START}sleep 3
until {PSQL} -c "create table if not exists orders_$VERSION (id text)"; do sleep 1; done
{_NOTE.format("done")}""",
    "web": f"{_START}{_HEARTBEAT}exec nginx\n",
    "worker": f"""{_START}{_HEARTBEAT}while sleep 1; do {PSQL} -c "insert into orders_$VERSION values ('a')"; done\n""",
    "report": f'{_START}{PSQL} -c "select count(*) from orders_$VERSION"\n',
}


class Note(NamedTuple):
    """`what` is start, alive, or done for a migration."""

    at: float
    role: str
    version: int
    what: str


@dataclass
class WeekRecord(Record):
    notes: list[Note] = field(default_factory=list)
    # When web was stopped by hand, and when it was started again.
    stops: list[tuple[float, float]] = field(default_factory=list)
    # Each comparison of `stack ls` with the containers: its time, and the difference if there is one.
    comparisons: list[tuple[float, str]] = field(default_factory=list)


class Commit(NamedTuple):
    code: int = 1
    database: int = 1
    # The role that fails with this code.
    flaw: str = ""


class WeekStorm(Storm):
    record_kind = WeekRecord

    def run(self, seconds, episodes):
        """Each episode happens once, however long that takes."""
        self.repository, host = Repository(self.folder / "served/shop"), self.lab.plan.host_address
        self.registry, address = Registry(self.folder / "registry", host=host), free_address(host)
        self.commits, self.tip, self._codes = {}, Commit(), 1
        self._received = b""
        os.mkfifo(self.folder / "notes")
        (self.folder / "notes").chmod(0o666)
        self.folder.chmod(0o755)
        for name, script in _SCRIPTS.items():
            (self.folder / f"{name}.sh").write_text(script)
        with ExitStack() as stack:
            pipe = os.open(self.folder / "notes", os.O_RDWR | os.O_NONBLOCK)
            stack.callback(os.close, pipe)
            stack.enter_context(repeated(lambda: self._receive(pipe), 0.1))
            serve = ["git", "daemon", "--export-all", f"--base-path={self.folder / 'served'}", "--reuseaddr"]
            server = stack.enter_context(
                subprocess.Popen([*serve, f"--listen={host}", f"--port={address.split(':')[1]}"])
            )
            stack.callback(server.terminate)
            self.registry.start()
            stack.callback(self.registry.stop)
            self.flota("swarm", "update", "--insecure-registry", self.registry.address)
            self.push_image(1)
            first = self.push(self.tip)
            self.flota("stack", "follow", "--detach", "shop", "--git", f"git://{address}/shop", "--every", "2s")
            self.settle(first, "synced")
            for episode in self.script or self.random.sample(episodes, len(episodes)):
                episode(self)
            with self.event("the last commit"):
                self.settle(self.push(self.next_commit()), "synced")
                report = ("report", self.tip.code)
                self.wait(lambda: report in {one[1:3] for one in self.notes()}, "the scheduled job has the last code")
            self.record.notes = [one for one in self.notes() if one.what != "alive"]
            self.flota("stack", "rm", "shop")
        self._read_logs()

    def next_commit(self, flaw="", upgrades=False):
        self._codes += 1
        return Commit(self._codes, self.tip.database + upgrades, flaw)

    def push(self, commit):
        """Returns the commit's id."""
        id = self.repository.commit({"compose.yaml": self._compose(commit), "README": str(len(self.commits))})
        self.commits[id] = self.tip = commit
        return id

    def push_image(self, version, works=True):
        script = f"ROLE=cache VERSION={version} FLAW={'none' if works else 'cache'}\n{_START}{_HEARTBEAT}wait\n"
        layers = [busybox._layer(busybox.executable()), tar([("start", script.encode())])]
        self.registry.push(MadeImage(layers, compression="gzip"), "cache:latest")

    def _compose(self, commit):
        def service(role, image="storm/postgres:latest", version=commit.code, **more):
            flaw = commit.flaw if role in _APPLICATION else ""
            return {
                "image": image,
                "init": True,
                "command": ["sh", f"/storm/{role}.sh"],
                "environment": {"ROLE": role, "VERSION": str(version), "FLAW": flaw},
                "volumes": [f"{self.folder}:/storm:ro"],
            } | more

        # Only PostgreSQL's image has psql, so the migration is the worker's release command.
        services = {
            "db": service("db", version=commit.database, stop_signal="SIGINT"),
            "worker": service("worker", depends_on=["db"], **{"x-flota": {"release_command": "sh /storm/migrate.sh"}}),
            "web": service("web", "storm/nginx:latest", depends_on=["worker"], deploy={"replicas": 2}),
            "report": service("report", deploy={"mode": "replicated-job"}, **{"x-flota": {"schedule": "* * * * *"}}),
            "cache": service("cache", f"{self.registry.address}/cache:latest", 0, command=["sh", "/start"]),
        }
        services["db"]["volumes"].append("data:/data")
        services["db"]["deploy"] = {"placement": {"constraints": ["node.hostname==w1"]}}
        # Keep migrations off the managers. The leader loses power during a migration, and a migration that is lost with
        # its node fails the commit.
        services["worker"]["deploy"] = {"placement": {"constraints": ["node.role==worker"]}}
        services["cache"]["x-flota"] = {"follow_image_every": "2s"}
        return json.dumps({"services": services, "volumes": {"data": {}}}, indent=1)

    def _receive(self, pipe):
        with suppress(BlockingIOError):
            self._received += os.read(pipe, 1 << 16)

    def notes(self):
        lines = (line.split() for line in self._received.decode().split("\n")[:-1])
        return [Note(float(at), role, int(version), what) for at, role, version, what in lines]

    def running(self):
        """The role and version of each container with a recent heartbeat."""
        recent = (one for one in self.notes() if one.what == "alive" and now() - one.at < _HEARTBEAT_TIMEOUT)
        return {(one.role, one.version) for one in recent}

    def shown(self):
        listed = ["flota", "stack", "ls", "--format", "{{.State}}|{{.Commit}}|{{.Note}}"]
        return (self.lab.nodes[self.manager()].exec(listed, check=False).stdout.strip() or "||").split("|", 2)

    def settle(self, id, expected):
        """Wait for the verdict on a commit, and compare what `stack ls` then says with the containers."""

        def has_verdict():
            state, commit, note = self.shown()
            return (state in ("synced", "drifted") and commit == id) or (state == "failed" and id in note)

        if not self.wait(has_verdict, f"commit {id} ({self.commits[id]}) has a verdict", step=1.0):
            return
        # Heartbeats of stopped containers have to expire, and a drained node's tasks to start elsewhere.
        deadline = now() + 30
        while (difference := self._difference(expected)) and now() < deadline:
            time.sleep(1)
        self.record.comparisons.append((now(), difference))
        print(self.record.clock(now()), " ", " ".join(self.shown()), flush=True)

    def _difference(self, expected):
        state, id, note = self.shown()
        if state != expected or id not in self.commits:
            return f"the state is {state} ({note}), not {expected}"
        commit, running = self.commits[id], {one for one in self.running() if one[0] != "cache"}
        wanted = {("web", commit.code), ("worker", commit.code), ("db", commit.database)}
        # A failure note also names rolled-back services. Only those named after "a mix of versions" may run another
        # version.
        excuse = note.partition("a mix of versions")[2] if state == "failed" else note
        unnamed = sorted(one for one in running ^ wanted if f"shop_{one[0]}" not in excuse)
        return f"{state} at {commit} ({note}), but {sorted(running)} run" if unnamed else ""


def leader_lost_in_a_migration(storm):
    commit = storm.next_commit()
    with storm.event(f"code {commit.code} is pushed"):
        id = storm.push(commit)
        storm.wait(lambda: ("migration", commit.code) in {one[1:3] for one in storm.notes()}, "the migration starts")
    leader = storm.leader()
    with storm.fault(f"the leader {leader} loses power", [leader], powerless=(leader,)):
        storm.machines.power_off(leader)
        time.sleep(8)
        storm.machines.power_on(leader)
    storm.settle(id, "synced")


def commits_during_a_repair(storm):
    with storm.event("web is stopped by hand; an unrelated commit and a good one are pushed"):
        storm.flota("service", "stop", "shop_web")
        stopped = now()
        storm.settle(storm.push(storm.tip), "drifted")
        storm.settle(id := storm.push(storm.next_commit()), "drifted")
        storm.record.stops.append((stopped, now()))
        storm.flota("service", "start", "shop_web")
        storm.settle(id, "synced")


def failed_migration(storm):
    good = storm.tip
    with storm.event("a migration fails, and is reverted"):
        storm.settle(storm.push(storm.next_commit("migration")), "failed")
        storm.settle(storm.push(good), "synced")


def upgrade_beside_a_mistake(storm):
    good, node = storm.tip, storm.random.choice([name for name in storm.lab.nodes if name != "w1"])
    with storm.event("one commit upgrades the database and breaks web"):
        storm.settle(storm.push(storm.next_commit("web", upgrades=True)), "failed")
    with storm.event(f"the code is reverted while {node} is drained", drained=(node,)):
        id = storm.push(good._replace(database=storm.tip.database))
        storm.flota("node", "update", "--availability", "drain", node)
        storm.settle(id, "synced")
        storm.flota("node", "update", "--availability", "active", node)


def new_digests(storm):
    with storm.event("the cache's tag gets a digest that fails, and one that works"):
        storm.push_image(2, works=False)
        storm.wait(lambda: ("cache", 2) in {one[1:3] for one in storm.notes()}, "the failing digest is tried")
        storm.push_image(3)
        storm.wait(lambda: ("cache", 3) in storm.running(), "the last digest runs")


EPISODES = [
    leader_lost_in_a_migration,
    commits_during_a_repair,
    failed_migration,
    upgrade_beside_a_mistake,
    new_digests,
]


def code_without_migration(record):
    """Check that no code version starts before its migration has finished.

    The first deploy is exempt: there is no earlier schema, and the scheduled job names no dependency.
    """
    migrated = {1}
    for note in sorted(record.notes):
        if note.what == "done":
            migrated.add(note.version)
        elif note.role in _APPLICATION and note.version not in migrated:
            yield note.at, f"{note.role} starts with code {note.version}"


def database_downgraded(record):
    newest = 0
    for note in sorted(one for one in record.notes if one.role == "db"):
        if note.version < newest:
            yield note.at, f"database {note.version} starts on files of version {newest}"
        newest = max(newest, note.version)


def stopped_service_started(record):
    for note in record.notes:
        if note.role == "web" and any(stopped < note.at < started for stopped, started in record.stops):
            yield note.at, f"web starts with code {note.version}"


def untrue_states(record):
    return [(at, difference) for at, difference in record.comparisons if difference]


ROWS = (
    checks.Row("new code without its migration", code_without_migration, lambda record: len(record.notes)),
    checks.Row("downgrades of the database", database_downgraded),
    checks.Row("starts of a service that was stopped by hand", stopped_service_started),
    checks.Row("states shown that were not true", untrue_states, lambda record: len(record.comparisons)),
    checks.UNRECOVERED,
    checks.ERRORS,
)
