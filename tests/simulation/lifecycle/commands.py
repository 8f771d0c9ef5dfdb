"""Plays a history: each public method of Operator is a command. Commands use the real client's waits."""

import asyncio
import copy
import re
from contextlib import nullcontext
from functools import cache
from importlib import import_module
from math import inf
from types import SimpleNamespace
from unittest.mock import patch

from flota.client import waiting
from flota.client.errors import NotConverged
from flota.manager.dispatcher import term
from flota.manager.operations.updates.load import set_scale
from flota.rpc.errors import FailedPrecondition
from flota.specs.nodes.reboots import is_pending
from flota.specs.services import task_templates
from flota.v1 import control_pb2 as api
from flota.v1.reboots_pb2 import RebootNodesRequest
from flota.v1.specs_pb2 import ServiceSpec
from flota.v1.types_pb2 import Mount, NodeAvailability, UpdateConfig
from tests.simulation import virtual_time
from tests.simulation.lifecycle.guarantees import REST
from tests.simulation.lifecycle.histories import NODES, History
from tests.simulation.lifecycle.programs import BROKEN, DAMAGED, behaviour_of
from tests.simulation.lifecycle.record import Command, Record
from tests.simulation.lifecycle.swarm import PEER, SERVICE, LifecycleSwarm, now

# Seconds after which the operator goes on to the next line, and for which the swarm may work after the last line.
_COMMAND_TIMEOUT, _SETTLE_TIMEOUT = 90, 1500
# A history also ends after this many failures of the wanted version since its last line.
_MAX_FAILURES = 20
# Seconds for which a task may wait for a port, without any write.
_PORT_TIMEOUT = 305
# Seconds. The default of ten minutes would take most of the simulation's processor time.
_UPDATE_DEADLINE = 150
_UNDER_WAY = ("updating", "rollback_started")
# A remedy is a whole command, or flags for `service update`.
_COMMAND = re.compile(r": flota (?:service|task) (\w[\w -]*\w)")
_FLAGS = re.compile(r"(repeat the change with|or|set) ((?:--[\w-]+ [\w-]+(?:, with | )?)+)")


def play(history: History, *, until_rest: bool = False, operator=None) -> Record:
    """A history with `--unusual` ends with its last command, unless `until_rest` is set.

    `operator` makes the swarm's Operator, for a history that needs further commands.
    """

    async def main():
        async with LifecycleSwarm(seed=0).alive(len(NODES)) as swarm:
            await (operator or Operator)(swarm).play(history, until_rest)
            return swarm.record

    async def no_logs(*_):
        return []

    # This file also runs on the releases up to 0.11.0, in which the term polls.
    poller = term if hasattr(term, "_POLL_INTERVAL") else import_module("flota.manager.dispatcher.heartbeats")
    # Idle polls by the failure detector, and parsing the same template again, would take much of the processor time.
    with (
        patch.multiple(waiting, last_lines=no_logs, time=SimpleNamespace(monotonic=now)),
        patch.object(poller, "_POLL_INTERVAL", inf),
        patch.object(task_templates, "Template", cache(task_templates.Template)),
    ):
        return virtual_time.run(main())


class _Session:
    """A client session that calls the control API in process, and adds its warnings to a command's output."""

    typed_errors = nullcontext

    def __init__(self, control, command: Command) -> None:
        self._control, self._command = control, command
        self.control = SimpleNamespace(
            Watch=self._watch, ConfirmTasks=lambda request: control.ConfirmTasks(request, None)
        )

    def _watch(self, request):
        return SimpleNamespace(read=self._control.Watch(request, None).__anext__, cancel=lambda: None)

    def warn(self, text: str) -> None:
        self._command.output += text + "\n"


def with_commands(text):
    """Replace the advice to update the service with the command that a user then types."""
    return re.sub(r", update the service with ([^)]+)", rf": flota service update \1 {SERVICE}", text)


class Operator:
    """A command that returns a Service then waits for it, as `flota service` does."""

    def __init__(self, swarm: LifecycleSwarm) -> None:
        self._swarm, self._control, self._record = swarm, swarm.control, swarm.record
        self._version = 0

    async def play(self, history: History, until_rest: bool) -> None:
        is_sequential = "--unusual" in history[0]
        for line in history:
            await asyncio.sleep(0.01)
            running = self._swarm.spawn(self._run(line.removesuffix("&").split()))
            timeout = _SETTLE_TIMEOUT if is_sequential else _COMMAND_TIMEOUT
            await asyncio.wait([running], timeout=0 if line.endswith("&") else timeout)
        if until_rest or not is_sequential:
            await self._swarm.wait(self._is_settled, _SETTLE_TIMEOUT)
        self._record.end = now()

    def _is_settled(self) -> bool:
        record = self._record
        claim = record.claims[-1]
        wanted = (run for run in record.runs if run.image == claim.image)
        if sum(record.commands[-1].start < run.failed < inf for run in wanted) > _MAX_FAILURES:
            return True
        if claim.update_state in _UNDER_WAY:
            return False
        if record.during(now() - REST, now(), "disconnect", "power-off", "delay", "reboot", "shutdown"):
            return False
        if claim.image and not behaviour_of(claim.image).is_good:
            # A crash loop never comes to rest.
            return now() > max(record.commands[-1].start + REST, claim.start + 1)
        unrouted = (run for run in record.runs if run.is_alive(now()) and not record.routings_to(run))
        if any(now() < run.started + _PORT_TIMEOUT for run in unrouted):
            return False
        return now() > max(record.last_write, record.commands[-1].start) + REST

    async def _run(self, words: list[str], *, is_remedy: bool = False) -> None:
        command = Command(words, now(), is_remedy=is_remedy)
        self._record.commands.append(command)
        verb, *arguments = (word for word in words if not word.startswith("--"))
        flags = dict(word[2:].replace("-", "_").partition("=")[::2] for word in words if word.startswith("--"))
        earlier_tasks = list(self._swarm.store.tasks)
        try:
            if service := await getattr(self, verb.replace("-", "_"))(*arguments, **flags):
                waiter = waiting.Waiter(_Session(self._control, command), [service], rollback_wanted=verb == "rollback")
                waiter.history(earlier_tasks)
                await waiter.run()
                command.status = 0
        except NotConverged as error:
            command.status = 1
            command.output += str(error)
        except FailedPrecondition as refusal:
            command.output += str(refusal)
            command.is_refused = True
        command.end = now()

    # Changes of the service.

    async def create(self, behaviour, **flags):
        self._record.flags = flags
        spec = _spec_of(flags)
        self._set_version(spec, behaviour, "80")
        if "peer" in flags:
            await self._control.CreateService(api.CreateServiceRequest(spec=_peer_of(spec)), None)
        return (await self._control.CreateService(api.CreateServiceRequest(spec=spec), None)).service

    async def update(self, behaviour, port=""):
        return await self._edit(lambda spec: self._set_version(spec, behaviour, port))

    async def publish(self, behaviour):
        """Update to a version that also has a published port."""

        def change(spec: ServiceSpec) -> None:
            self._set_version(spec, behaviour, "")
            spec.endpoint.ports.add(published_port=8080, target_port=80)

        self._record.flags["publish"] = ""
        return await self._edit(change)

    async def retarget(self, port):
        """Change only the port to which clients are sent."""
        return await self._edit(lambda spec: _set_target(spec, port))

    async def move_port(self, port):
        """Change only the port on which the program listens."""
        return await self._edit(lambda spec: spec.task.container.env.append(f"PORT={port}"))

    async def remedy(self, choice):
        """Type a remedy that flota prints: the command with this index, if any, or the remedy that has this word."""
        last, store = self._record.commands[-2], self._swarm.store
        texts = [self._record.claims[-1].message, last.output if last.end > now() - 1 else ""]
        texts = list(map(with_commands, texts))
        if choice.isdigit():
            printed = _COMMAND.findall("\n".join(texts))
            if not behaviour_of(self._service.spec.task.container.image).is_good:
                # A user who knows that the program has to listen does not overrule the wait.
                printed = [line for line in printed if "--wait-for-ports" not in line]
            if not printed:
                return
            line = printed[int(choice) % len(printed)]
        else:
            texts += [task.blocked_by for task in store.tasks]
            texts += [with_commands(rollout.message) for rollout in store.rollouts]
            printed = _COMMAND.findall("\n".join(texts))
            for lead, flags in _FLAGS.findall("\n".join(texts)):
                change = f"--image {last.words[1]} " if lead.startswith("repeat") else ""
                printed.append(f"update {change}{flags.replace(', with', '')}")
            line = next((line for line in printed if choice in line), None)
            assert line, f"no remedy with {choice!r} in {texts}"
        line = line.removesuffix(f" {SERVICE}").replace("REVISION", "1").replace("update --force", "restart")
        await self._run(re.sub(r"(--\S+) ", r"\1=", line).replace("update ", "configure ").split(), is_remedy=True)

    async def promote(self):
        return (await self._control.PromoteUpdate(api.PromoteUpdateRequest(service_id=SERVICE), None)).service

    async def kill(self, task_id):
        [run] = (run for run in self._record.jobs if run.task_id == task_id)
        self._swarm.machine(run.node).kernel.exit(run, 137)

    async def resume(self):
        return (await self._control.ResumeUpdate(api.ResumeUpdateRequest(service_id=SERVICE), None)).service

    async def configure(self, **flags):
        """Apply flags such as `--update-order` and `--rollback-parallelism`."""
        spec = copy.deepcopy(self._service.spec)
        for flag, value in flags.items():
            match flag.split("_"):
                case ["image"]:
                    self._set_version(spec, value.replace("_", "-"), "")
                case ["wait", "for", "ports"]:
                    spec.wait_for_ports = value
                case ["restart", "condition"]:
                    _set_restart_condition(spec, value)
                case [config, "monitor"]:
                    getattr(spec, config).monitor.FromSeconds(int(value))
                case [config, "order"]:
                    getattr(spec, config).order = UpdateConfig.Order.Value(f"ORDER_{value.upper()}")
                case [config, "parallelism"]:
                    getattr(spec, config).parallelism = int(value)
                    self._record.flags["parallelism"] = value
                case _:
                    raise AssertionError(f"a remedy has a flag that the checker cannot type: {flag}")
        return await self._send(spec=spec)

    async def restart(self, name=SERVICE):
        return await self._edit(lambda spec: setattr(spec.task, "force_update", spec.task.force_update + 1), name)

    async def rollback(self, to=0):
        return await self._send(rollback=api.UpdateServiceRequest.ROLLBACK_PREVIOUS, rollback_to=int(to))

    async def stop(self):
        return await self._edit(lambda spec: setattr(spec, "stopped", True))

    async def start(self):
        return await self._edit(lambda spec: setattr(spec, "stopped", False))

    async def scale(self, replicas):
        """With `--autoscale`, this is a decision of the autoscaler."""
        if "autoscale" not in self._record.flags:
            return await self._edit(lambda spec: setattr(spec.replicated, "replicas", int(replicas)))
        time = self._swarm.clock.now()
        return await self._swarm.store.update(lambda tx: set_scale(tx, self._service, int(replicas), "load", time))

    async def remove(self):
        await self._control.RemoveService(api.RemoveServiceRequest(service_id=SERVICE), None)

    @property
    def _service(self):
        return self._swarm.store.services.by_name(SERVICE)

    async def _edit(self, change, name=SERVICE):
        spec = copy.deepcopy(self._swarm.store.services.by_name(name).spec)
        change(spec)
        return await self._send(name, spec=spec)

    async def _send(self, name=SERVICE, **fields):
        version = self._swarm.store.services.by_name(name).meta.version
        request = api.UpdateServiceRequest(service_id=name, version=version, **fields)
        service = (await self._control.UpdateService(request, None)).service
        if peer := self._swarm.store.services.by_name(PEER):
            request = api.UpdateServiceRequest(service_id=PEER, version=peer.meta.version, spec=_peer_of(service.spec))
            await self._control.UpdateService(request, None)
        return service

    def _set_version(self, spec: ServiceSpec, behaviour: str, port: str) -> None:
        self._version += 1
        spec.task.container.image = f"{behaviour}:{self._version}"
        if port:
            spec.task.container.env[:] = [f"PORT={port}"]
            _set_target(spec, port)

    # Other planned changes.

    async def sleep(self, seconds):
        await asyncio.sleep(float(seconds))

    async def settle(self):
        """Wait until no update is in progress, and then until a slow program has started."""
        claims = self._record.claims
        await self._swarm.wait(lambda: claims[-1].update_state not in _UNDER_WAY, _SETTLE_TIMEOUT)
        await asyncio.sleep(REST)

    async def job(self, restart=""):
        spec = ServiceSpec(replicated_job={"total_completions": len(NODES), "max_concurrent": len(NODES)})
        spec.task.container.image = "job:1"
        _set_restart_condition(spec, restart)
        await self._control.CreateService(api.CreateServiceRequest(spec=spec), None)
        await asyncio.sleep(2)

    async def drain(self, node):
        machine = self._swarm.machine(node)
        await self._swarm.set_availability(machine.id, NodeAvailability.NODE_AVAILABILITY_DRAIN)
        await self._swarm.wait(lambda: not machine.kernel.programs, _COMMAND_TIMEOUT)

    async def activate(self, node):
        await self._swarm.set_availability(self._swarm.machine(node).id, NodeAvailability.NODE_AVAILABILITY_ACTIVE)

    async def rebalance(self):
        await self._control.RebalanceServices(api.RebalanceServicesRequest(), None)

    async def reboot(self, *nodes):
        await self._control.RebootNodes(RebootNodesRequest(node_ids=nodes, timeout={"seconds": 120}), None)
        await self._swarm.wait(lambda: not any(map(is_pending, self._swarm.store.nodes)), 400)

    # Faults.

    async def crash(self, slot):
        for run in self._record.runs:
            if run.slot in (slot, f"n{slot}"):
                self._swarm.machine(run.node).kernel.exit(run, 137)

    async def corrupt(self, *slots):
        """Make the current version crash in these slots, now and at each start."""
        for slot in slots:
            self._swarm.broken[self._service.spec.task.container.image, slot] = BROKEN
            await self.crash(slot)

    async def damage(self, slot):
        """Make the current version crash in this slot, now and some seconds after each start."""
        self._swarm.broken[self._service.spec.task.container.image, slot] = DAMAGED
        await self.crash(slot)

    async def recycle(self, slot):
        """Make the current version exit with 0 in this slot, as a worker does after some jobs."""
        self._swarm.broken[self._service.spec.task.container.image, slot] = behaviour_of("recycles")
        run = next(run for run in reversed(self._record.runs) if run.slot == slot)
        self._swarm.machine(run.node).kernel.exit(run, 0)

    async def hang(self):
        """Make the current version hang at each later start, as after a migration of its database."""
        self._record.hung_since[self._service.spec.task.container.image] = now()

    async def close(self):
        """End the listener of each running program, whose wrapper lives on."""
        for run in self._record.runs:
            run.closed = min(run.closed, now())

    async def debug(self, slot):
        """Open the published port of a slot's worker for 8 seconds."""
        run = next(run for run in reversed(self._record.runs) if run.slot in (slot, f"n{slot}"))
        run.has_debugger = True
        await asyncio.sleep(8)
        run.has_debugger = False

    async def power_cut(self):
        """All nodes lose power. The command `recover` then waits for the service."""
        await asyncio.gather(*(self._run(["power-off", node, "3"]) for node in NODES))

    async def recover(self):
        await asyncio.sleep(30)
        return self._service

    async def delay(self, node):
        """For 20 seconds, the node's reports arrive two seconds late."""
        self._swarm.machine(node).report_delay = 2
        await asyncio.sleep(20)
        self._swarm.machine(node).report_delay = 0

    async def disconnect(self, node, seconds):
        self._swarm.machine(node).cut()
        await asyncio.sleep(float(seconds))
        self._swarm.machine(node).set()

    async def power_off(self, node, seconds):
        await self._swarm.machine(node).lose_power()
        await asyncio.sleep(float(seconds))
        # A worker registers before it has found out that its containers are gone.
        self._swarm.machine(node).report_delay = 2
        await self._swarm.machine(node).describe(boot_id=str(now()))
        self._swarm.machine(node).boot()
        await asyncio.sleep(2)
        self._swarm.machine(node).report_delay = 0

    async def failover(self):
        if self._swarm.term is not None:
            self._swarm.stop_leader()
            await asyncio.sleep(1)
            self._swarm.start_leader()


def _set_target(spec: ServiceSpec, port: str) -> None:
    for published in spec.endpoint.ports:
        published.target_port = int(port)
    for route in spec.routes:
        route.port = int(port)


def _set_restart_condition(spec: ServiceSpec, condition: str) -> None:
    if condition:
        spec.task.restart.condition = spec.task.restart.Condition.Value(f"CONDITION_{condition.upper()}")


def _peer_of(spec: ServiceSpec) -> ServiceSpec:
    ports = [{"published_port": 8081, "target_port": 80}]
    return ServiceSpec(annotations={"name": PEER}, task=spec.task, update=spec.update, endpoint={"ports": ports})


def _spec_of(flags: dict[str, str]) -> ServiceSpec:
    spec = ServiceSpec(annotations={"name": SERVICE}, replicated={"replicas": int(flags.get("replicas", 1))})
    container = spec.task.container
    _set_restart_condition(spec, flags.get("restart", ""))
    if "wait_for_ports" in flags:
        spec.wait_for_ports = flags["wait_for_ports"]
    if "canary" in flags:
        spec.canary.steps.add(percent=10)
    if "global" in flags:
        getattr(spec, "global").SetInParent()
    if "autoscale" in flags:
        spec.MergeFrom(ServiceSpec(autoscale={"min_replicas": 1, "max_replicas": 10, "target_cpu": 50}))
        spec.task.resources.reservations.nano_cpus = 10**8
    if "publish" in flags:
        spec.endpoint.ports.add(published_port=8080)
    elif "route" in flags:
        spec.routes.add()
    if "peer" in flags or not (spec.routes or spec.endpoint.ports):
        spec.task.networks.add(target="flota")
    if "dnsrr" in flags:
        spec.endpoint.mode = spec.endpoint.MODE_DNSRR
    if "health" in flags:
        container.healthcheck.test[:] = ["CMD", "check"]
        container.healthcheck.retries = 1
        container.healthcheck.interval.seconds = 3
        container.healthcheck.start_period.seconds = 20
    if "volume" in flags:
        container.mounts.add(type=Mount.TYPE_VOLUME, source="data", target="/data")
    if "volume_per_slot" in flags:
        container.mounts.add(type=Mount.TYPE_VOLUME, source="data-{{.Task.Slot}}", target="/data")
    if "on_failure" in flags:
        spec.update.failure_action = UpdateConfig.FailureAction.Value(f"FAILURE_ACTION_{flags['on_failure'].upper()}")
    for config in (spec.update, spec.rollback):
        config.parallelism = int(flags.get("parallelism", 1))
        config.deadline.seconds = _UPDATE_DEADLINE
        if "start_first" in flags:
            config.order = UpdateConfig.ORDER_START_FIRST
    return spec
