"""One storm: creates the workloads, watches them while faults happen, and collects what the checks need."""

import itertools
import threading
import time
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager, suppress
from random import Random

import grpc

from flota.lab import LabError
from flota.v1.control_pb2 import ListConfigsRequest, ListServicesRequest, ListTasksRequest
from flota.v1.local_pb2 import AgentStatusRequest
from flota.v1.objects_pb2 import Node
from flota.v1.types_pb2 import NODE_STATE_READY, UpdateStatus
from tests.storm import checks, features, following, inventory, logs, releases, requests, schedules, status, workloads
from tests.storm.faults import WORK, update
from tests.storm.record import Event, Record, now
from tests.storm.witness import Witness
from tests.storm.workloads import DOOR_PORT, WEB_PORT, WORKLOADS

_REQUESTS_A_SECOND = 10
_UNFINISHED = (UpdateStatus.STATE_UNSPECIFIED, UpdateStatus.STATE_UPDATING, UpdateStatus.STATE_ROLLBACK_STARTED)


class Storm:
    record_kind, features_kind = Record, features.Features
    # The timeout of waits, in seconds. It must exceed the minute for which a leader waits if it suspects a partition.
    timeout = 120.0
    # If set, these faults happen once each and in this order, however long that takes.
    script = None

    def __init__(self, swarm, folder, seed, machines=None):
        self.swarm, self.lab, self.folder, self.machines = swarm, swarm.lab, folder, machines
        self.random = Random(seed)
        self.record = self.record_kind()
        self.witness = Witness(folder, self.record)
        self.managers = [name for name in self.lab.nodes if name.startswith("m")]
        # If set, `pick_node` returns this node instead of a random one.
        self.next_node = None
        self._entries = itertools.cycle(itertools.product((WEB_PORT, DOOR_PORT), self.lab.nodes.values()))
        self._features, self._captures = self.features_kind(self), requests.Captures(self.lab, self.record)
        self._inventories = {}

    def run(self, seconds, faults):
        with repeated(self.witness.poll, 0.1):
            self._begin()
            with repeated(self._read_verdicts, 1.0), repeated(self._read_schedule, 1.0), self._pushing():
                with (
                    repeated(self._read_status, status.POLL_INTERVAL),
                    self._requests() as clients,
                    self._releases(clients),
                ):
                    with repeated(self._features.use_next, features.INTERVAL):
                        self._rounds(now() + seconds, faults)
                    self._recover()
                    self._features.use_all()
                self._wait_until_status_clears()
                self._read_rows()
            self._remove_all()
        self._read_logs()

    # Helpers for faults.

    @contextmanager
    def event(self, what, **meaning):
        event = Event(what, now(), **meaning)
        self.record.events.append(event)
        print(self.record.clock(event.began), what, flush=True)
        yield event
        event.ended = now()

    @contextmanager
    def fault(self, what, nodes, **meaning):
        """Record an event in which `nodes` are unreachable and get no requests. It lasts until they are back."""
        with self.event(what, silent=tuple(nodes), away=tuple(nodes), disturbs=True, **meaning) as event:
            yield event
            self.wait_until_back(event.silent)

    def pick_node(self):
        chosen = self.random.choice(list(self.lab.nodes))
        return self.next_node or chosen

    def others(self, nodes):
        return [name for name in self.lab.nodes if name not in nodes]

    def leader(self):
        def find():
            return next((name for name, node in self._nodes().items() if node.manager_status.leader), None)

        return self.wait(find, "a manager leads") or self.managers[0]

    def flota(self, *arguments, on=None):
        """Run a command until it succeeds, as a person would while the managers elect a leader."""
        results = []

        def attempt():
            done = self.lab.nodes[on or self.manager()].exec(["flota", *arguments], check=False)
            results.append(done)
            return done.returncode == 0 or "already exists" in done.stderr

        if not self.wait(attempt, f"flota {' '.join(arguments[:2])} succeeds", step=2.0):
            raise RuntimeError(f"flota {' '.join(arguments)}: {results[-1].stderr.strip()}")
        return results[-1].stdout

    def attempt(self, *arguments, input=None):
        """Run a command that may be refused."""
        with suppress(LabError):
            self.lab.nodes[self.manager()].exec(["flota", *arguments], check=False, input=input)

    def create(self, workload):
        self.flota("service", "create", *workload.arguments(self.folder))

    def wait(self, check, what, step=0.25):
        """Wait until `check` returns a true value, and return it. A timeout is a finding, and returns None."""
        limit = now() + self.timeout
        while now() < limit:
            with suppress(grpc.RpcError):
                if found := check():
                    return found
            time.sleep(step)
        self.record.unrecovered.append((now(), f"not within {self.timeout:.0f} s: {what}"))
        self._describe_services(what)
        return None

    def _describe_services(self, what):
        """Save evidence for debugging a finding, because the services are gone after the storm."""
        script = "flota status; flota service ls; flota service ps --no-trunc $(flota service ls -q)"
        diagnosis = self.lab.nodes[self.manager()].exec(["sh", "-c", script], check=False)
        self.record.files[f"timeout-{self.record.clock(now())}"] = f"{what}\n{diagnosis.stdout}{diagnosis.stderr}"

    def wait_until_back(self, nodes):
        def is_back(name):
            has_session = self.swarm.agent(name).Status(AgentStatusRequest(), timeout=2).session
            return has_session and self._nodes().get(name, Node()).status.state == NODE_STATE_READY

        self.wait(lambda: all(map(is_back, nodes)), f"{', '.join(nodes)} back in the swarm")

    def wait_until_serving(self, node):
        self.wait(lambda: requests.serves(self.lab.nodes[node]), f"{node} answers requests")

    # The steps.

    def _take_inventory(self):
        """Record each node's baseline after a warm-up task on a network, because later tasks reuse some resources."""
        self.flota("network", "create", "--driver", "overlay", "first")
        job = ("--name", "first", "--mode", "global-job", "--network", "first", "busybox:latest", "true")
        self.flota("service", "create", "--quiet", *job)
        self.flota("service", "rm", "first")
        self.flota("network", "rm", "first")
        self.wait(lambda: not list(self._leftover_tasks()), "the first job is removed")
        self._inventories = {node.name: inventory.take(self.lab, node) for node in self.lab.nodes.values()}

    def _begin(self):
        self._take_inventory()
        self.flota("network", "create", "--driver", "overlay", workloads.NETWORK)
        for workload in WORKLOADS.values():
            self.create(workload)
        self._begin_others()
        self._features.begin()
        self._wait_until_whole()
        if self.record.unrecovered:
            raise RuntimeError(f"the workloads did not start: {self.record.unrecovered[0][1]}")
        self.record.began = now()

    def _begin_others(self):
        schedules.begin(self)
        releases.begin(self)

    def _rounds(self, end, faults):
        for fault, piece in zip(self._series(faults, end), self._shuffled(WORK), strict=False):
            self.next_node = None
            if not self.script:
                piece(self)
            time.sleep(self.random.uniform(0, 2))
            fault(self)
            time.sleep(self.random.uniform(6, 10))

    def _series(self, faults, end):
        return self.script or itertools.takewhile(lambda _: now() < end, self._shuffled(faults))

    def _shuffled(self, choices):
        """Cycle through `choices` in random order, so that a short storm covers as many as possible."""
        while True:
            yield from self.random.sample(choices, len(choices))

    def _recover(self):
        with self.event("the faults are over"):
            self.wait_until_back(list(self.lab.nodes))
            self.wait(lambda: all(one.verdict for one in self.record.deploys), "every update ends")
            self._update_paused_services()
            self.wait(lambda: all(map(self._has_succeeded, self.record.jobs)), "every job succeeds")
            self._wait_until_whole()

    def _update_paused_services(self):
        """Redeploy services with a paused rollback, as an operator would. A faulty node can make a rollback fail."""
        for name, last in {one.service: one for one in self.record.deploys}.items():
            if last.verdict == "rollback_paused":
                update(self, name, f"v{len(self.record.deploys) + 1}")
                self.wait(lambda: self.record.deploys[-1].verdict, f"the update of {name} ends")

    def _wait_until_status_clears(self):
        names = [service.spec.annotations.name for service in self._services()]
        if faulty := [name for name in names if name.startswith(workloads.FAULTY)]:
            self.flota("service", "rm", *faulty)
        self.record.well_at = now()
        while not status.has_cleared(self.record):
            time.sleep(status.POLL_INTERVAL)
            self._read_status()

    def _has_succeeded(self, job):
        return any(run.status == 0 for run in self.record.runs_of(job)) and not self.record.alive(job)

    def _wait_until_whole(self):
        for workload in WORKLOADS.values():
            count = workload.replicas or len(self.lab.nodes)
            completed = [
                one for one in self.record.deploys if (one.service, one.verdict) == (workload.name, "completed")
            ]
            version = completed[-1].version if completed else "v0"

            def is_whole(name=workload.name, count=count, version=version):
                versions = [run.version for run in self.record.alive(name) if run.told is None]
                return versions == [version] * count and self.swarm.running(name, self.manager()).total() == count

            self.wait(is_whole, f"{workload.name} has exactly {count} containers, of {version}", step=1.0)
        self.wait(lambda: all(map(requests.serves, self.lab.nodes.values())), "every node answers requests")
        since = now()
        self.wait(lambda: max(self._acknowledged().values(), default=0) > since, "the database takes rows")

    def _acknowledged(self):
        file = self.folder / "acknowledged"
        lines = file.read_text().split("\n")[:-1] if file.exists() else []
        return {row: float(moment) for moment, row in map(str.split, lines)}

    def _read_rows(self):
        self.record.acknowledged = self._acknowledged()
        configs = self.swarm.control(self.manager()).ListConfigs(ListConfigsRequest(), timeout=60).configs
        self.record.stored_configs = {config.spec.annotations.name for config in configs}
        self.create(workloads.dump())
        if self.wait((self.folder / "stored").exists, "the database lists its rows"):
            self.record.stored = set((self.folder / "stored").read_text().split())

    def _remove_all(self):
        self.record.ended = now()
        with self.event("the services are removed"):
            self.flota("service", "rm", *(service.spec.annotations.name for service in self._services()))
            self.flota("network", "prune", "--force")
            # A node keeps a network for a minute after its last task.
            limit = now() + 30 + self.timeout
            while (left := list(self._leftovers())) and now() < limit:
                time.sleep(5)
        self.record.leftovers = [(now(), one) for one in left]

    def _leftovers(self):
        yield from self._leftover_tasks()
        for name, before in self._inventories.items():
            after = inventory.take(self.lab, self.lab.nodes[name])
            self.record.files[f"{name}.inventory"] = "".join(
                f"{before[thing]:5} {after[thing]:5} {thing}\n" for thing in sorted(before | after)
            )
            yield from (f"{name} has {more}" for more in inventory.growth(before, after))

    def _leftover_tasks(self):
        yield from (f"{run} still runs" for run in self.record.alive())
        for task in self.swarm.control(self.manager()).ListTasks(ListTasksRequest(), timeout=30).tasks:
            yield f"the managers still have task {task.id} of {task.service_annotations.name}"
        for node in self.lab.nodes.values():
            run = node.run_directory / "flota"
            # Networks stay for a minute after their last task, and namespaces for the next tasks are kept ready.
            namespaces = [path for path in run.glob("netns/*") if path.name.isalnum()]
            unfinished = node.disk.glob("flota/log-archive/*.partial")
            for path in (*run.glob("tasks/*"), *node.disk.glob("flota/tasks/*"), *unfinished, *namespaces):
                yield f"{node.name} still has {path}"

    def _read_logs(self):
        for node in self.lab.nodes.values():
            for at, summary in logs.exceptions(self._log_of(node)):
                self.record.defects.append((now() if at is None else self._moment_of(at), f"{node.name}: {summary}"))

    def _log_of(self, node):
        return (node.disk / "log").read_text(errors="replace")

    def _moment_of(self, unix_time):
        """Convert a time in a node's log to the storm's time."""
        return unix_time - time.time() + now()

    # Background work.

    @contextmanager
    def _requests(self):
        with ThreadPoolExecutor(64) as clients, repeated(lambda: self._ask(clients), 1 / _REQUESTS_A_SECOND):
            yield clients

    def _ask(self, clients):
        away = self.away()
        port, node = next(entry for entry in self._entries if entry[1].name not in away)

        def ask():
            self.record.requests.append(done := requests.request(node, port))
            if done.error and not checks.is_excused(self.record, done):
                self._captures.take(done, clients)

        clients.submit(ask)

    @contextmanager
    def _releases(self, clients):
        driver = releases.Driver(self, lambda: self._services(limit=2), self.away, now)
        with repeated(driver.poll, 1.0), repeated(lambda: driver.ask(clients), 1 / releases.REQUESTS_A_SECOND):
            yield
            driver.finish()

    def _pushing(self):
        return following.pushing(self, repeated, lambda: self.swarm.control(self.manager()))

    def _read_schedule(self):
        schedules.poll(self, lambda: self._services(limit=2), now())

    def _read_status(self):
        self.record.readings.append(status.read(self.lab.nodes[self.manager()], now))

    def _read_verdicts(self):
        if not (waiting := {one.service: one for one in self.record.deploys if one.is_accepted and not one.verdict}):
            return
        with suppress(grpc.RpcError):
            for service in self._services(limit=2):
                deploy, state = waiting.get(service.spec.annotations.name), service.update_status.state
                if deploy is None or state in _UNFINISHED:
                    continue
                deploy.ended = now()
                deploy.verdict = UpdateStatus.State.Name(state).removeprefix("STATE_").lower()
                print(self.record.clock(now()), f"  {deploy.service} {deploy.version}: {deploy.verdict}", flush=True)

    def away(self):
        return {node for event in list(self.record.events) if event.covers(now()) for node in event.away}

    def manager(self):
        away = self.away()
        return next((name for name in self.managers if name not in away), self.managers[0])

    def _nodes(self):
        return self.swarm.nodes(self.manager(), limit=2)

    def _services(self, limit=30):
        return self.swarm.control(self.manager()).ListServices(ListServicesRequest(), timeout=limit).services


@contextmanager
def repeated(step, seconds):
    """Call `step` repeatedly on a thread during the block.

    An error in `step` fails the storm, because the checks would pass without its observations.
    """
    over = threading.Event()

    def repeat():
        while not over.wait(seconds):
            step()

    with ThreadPoolExecutor(1) as thread:
        running = thread.submit(repeat)
        try:
            yield
        finally:
            over.set()
        running.result()
