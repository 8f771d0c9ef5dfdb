"""Plays a history until flota prints remedies, runs one of them as printed, and counts the replicas that serve."""

import asyncio
import json
import re
from dataclasses import dataclass
from unittest.mock import patch

from flota.cli.commands.service_update import update as update_command
from flota.cli.service.flags import changed_spec
from flota.manager.access.owners import caller_of
from flota.manager.controllers.stacks import lock, release
from flota.manager.controllers.stacks.admission import Submission
from flota.manager.controllers.stacks.loop import StackController
from flota.manager.operations import Operations
from flota.manager.operations.services import update_controls
from flota.manager.operations.services.revisions import rollback_warnings
from flota.v1.control_pb2 import CreateServiceRequest, PromoteUpdateRequest, ResumeUpdateRequest, UpdateServiceRequest
from flota.v1.specs_pb2 import ServiceSpec
from flota.v1.stack_pb2 import DeployInput, RunOptions
from flota.v1.users_pb2 import Owner
from tests.simulation.lifecycle import programs
from tests.simulation.lifecycle.commands import Operator, play, with_commands
from tests.simulation.lifecycle.histories import parse
from tests.simulation.lifecycle.record import Command, Record
from tests.simulation.lifecycle.swarm import SERVICE
from tests.simulation.orchestration.followed import Servers, run_threads_inline
from tests.unit.manager.problems.support import found

_PROGRAMS = {"metrics-and-lock": programs.Behaviour(needs="lock", other_port=programs.HELPER_PORT)}
# The commands that change a service, as opposed to those that only show something.
CHANGING_COMMAND = (
    r"flota (?:service|stack|task) (?:update|rollback|resume|promote|abort|start|stop|restart|scale|kill)"
)
_COMMAND = rf"{CHANGING_COMMAND}(?: --[\w-]+ [\w,/-]+)* \w+"
_FLAGS = r"(?<=repeat the change with )--[^)]+|(?<=, or )--restart-condition none(?:, with [^,]+)?|(?<=, set )--\S+ 0"
_REMEDY = re.compile(f"{_COMMAND}|{_FLAGS}")
_WARNING = re.compile(r"\bstops? (them|(any |the remaining )?old tasks|ready tasks)")
_STACK, _MEMBER = "shop", "other"
# Seconds after a remedy in which its update ends, or fails at its deadline.
_AFTERMATH = 200


@dataclass
class Printed:
    """What flota has said at the end of a history, in the last command's output and anywhere else."""

    text: str

    @property
    def remedies(self) -> set[str]:
        return set(_REMEDY.findall(self.text))

    def warns_of_stops(self, remedy: str) -> bool:
        """Whether each clause that offers the remedy says that it stops tasks."""
        clauses = (clause for clause in re.split(r"[\n();]", self.text) if remedy in _REMEDY.findall(clause))
        return all(map(_WARNING.search, clauses))


@dataclass
class Trial:
    printed: Printed
    # How many replicas answered clients before and after the remedy.
    serving: tuple[int, int]
    record: Record
    # The service's spec in the end.
    spec: ServiceSpec


def try_remedy(script: str, remedy: str = "") -> Trial:
    """Play the script, and then the remedy, if any."""
    lines = [*parse(script), "survey"]
    lines[0] += " --unusual"
    if remedy:
        lines += [f"type {remedy} &", f"sleep {_AFTERMATH}"]
    swarms = []

    def reader(swarm):
        swarms.append(swarm)
        return _Reader(swarm)

    with patch.dict(programs.UNUSUAL, _PROGRAMS):
        record = play(lines, operator=reader)
    [survey] = record.during(0, record.end, "survey")
    serving = _serving(record, survey.start), _serving(record, record.end)
    return Trial(Printed(survey.output), serving, record, swarms[0].store.services.by_name(SERVICE).spec)


def _serving(record: Record, time: float) -> int:
    """Count the replicas to which a node sends clients, and which answer on the port to which they are sent."""
    routings = [routing for routing in record.routings if routing.start <= time < routing.end]
    targets = {target for routing in routings for target in (routing.targets | routing.starting).items()}
    # A version that crashes answers now and then.
    steady = (run for run in record.runs if run.behaviour.is_good)
    return sum(run.answers(time) and (run.task_id, run.port) in targets for run in steady)


class _Reader(Operator):
    """An operator who also deploys stacks, reads all that flota says, and types commands as they are printed."""

    def __init__(self, swarm):
        super().__init__(swarm)
        self._operations = Operations(swarm.store, swarm.clock, swarm.rng)
        self._operations.registry = Servers()

    async def _commit(self, operation, name):
        with self._operations.begin(caller_of(Owner())) as op:
            await op.commit(lambda tx: operation(tx, op, name))

    async def _run(self, words, *, is_remedy=False):
        match words:
            case ["type", "flota", "service", "update", *arguments, name]:
                await self._update_with(arguments, name)
            case ["type", "flota", "service", "rollback", *arguments, name]:
                revision = int(arguments[1].replace("REVISION", "1")) if arguments else 0
                await self._send(name, rollback=UpdateServiceRequest.ROLLBACK_PREVIOUS, rollback_to=revision)
            case ["type", "flota", "service", "start", name]:
                await self._edit(lambda spec: setattr(spec, "stopped", False), name)
            case ["type", "flota", "service", "resume", name]:
                await self._control.ResumeUpdate(ResumeUpdateRequest(service_id=name), None)
            case ["type", "flota", "service", "promote", name]:
                await self._control.PromoteUpdate(PromoteUpdateRequest(service_id=name), None)
            case ["type", "flota", "stack", verb, name]:
                await self._commit(getattr(release, verb), name)
            case ["type", *flags] if flags[0].startswith("--"):
                # Flags without a command belong to the change that has failed.
                change = self._record.during(0, self._record.commands[-1].start, "update")[-1]
                image = f"{change.words[1]}:{self._version}"
                await self._update_with(["--image", image, *" ".join(flags).replace(", with", "").split()])
            case _:
                await super()._run(words, is_remedy=is_remedy)

    async def _update_with(self, arguments, name=SERVICE):
        flags = update_command.make_context("update", [*arguments, name]).params
        await self._send(name, spec=changed_spec(self._swarm.store.services.by_name(name).spec, flags, {}))

    async def survey(self):
        """Collect the last command's output, `service explain`, `service ps` and `status`."""
        store, (*earlier, command) = self._swarm.store, self._record.commands
        last = next(other for other in reversed(earlier) if other.words[0] != "sleep")
        texts = [last.output, *(rollback_warnings(store, self._service) if last.words[0] == "rollback" else ())]
        texts += [rollout.message for rollout in store.rollouts] + [task.blocked_by for task in store.tasks]
        problems = await found(store, self._swarm.clock.now())
        texts += [f"{problem.text}: {problem.fix}" for problem in problems if problem.topic in ("deploy", "replicas")]
        command.output = with_commands("\n".join(filter(None, texts)))

    async def apply(self, **flags):
        """Apply any flags of `service update`, without waiting."""
        await self._update_with([f"--{name.replace('_', '-')}={value}" for name, value in flags.items()])

    async def member(self, behaviour):
        """Create or update a second service of the same quorum, or stop it."""
        if behaviour == "stop":
            return await self._edit(lambda spec: setattr(spec, "stopped", True), _MEMBER)
        if self._swarm.store.services.by_name(_MEMBER) is not None:
            return await self._edit(lambda spec: setattr(spec.task.container, "image", f"{behaviour}:2"), _MEMBER)
        spec = ServiceSpec(
            annotations={"name": _MEMBER}, task=self._service.spec.task, quorum=self._service.spec.quorum
        )
        spec.replicated.replicas = 1
        return (await self._control.CreateService(CreateServiceRequest(spec=spec), None)).service

    async def pause(self):
        await self._commit(update_controls.pause_update, SERVICE)

    async def deploy(self, behaviour, **flags):
        """Deploy the service as a stack with three replicas. The flags are keys of `x-flota`, or `on_failure`."""
        swarm, command = self._swarm, self._record.commands[-1]
        if not self._version:
            self._record.flags = {"publish": ""}
            run_threads_inline()
            swarm.spawn(StackController(self._operations).run())
        self._version += 1
        spec = Servers.stack_of(_stack_file(f"{behaviour}:{self._version}", flags))
        spec.services[0].annotations.name = SERVICE
        with self._operations.begin(caller_of(Owner())) as op:
            followers = lock.Followers(swarm.store, swarm.clock)
            options = RunOptions(on_failure=f"ON_FAILURE_{flags.get('on_failure', 'hold').upper()}")
            submission = Submission(swarm.store, op, followers, "ApplyStack", _STACK, op.new_id(), options)
            await submission.deploy(DeployInput(spec=spec), "by hand")
        await self._follow(command)

    async def _follow(self, command: Command) -> None:
        store = self._swarm.store
        run_id = release.newest_run(store, _STACK).id
        while not ((run := store.stack_runs.get(run_id)).finished or run.failure):  # noqa: ASYNC110 - virtual time
            await asyncio.sleep(1)
        command.status = int(bool(run.failure))
        command.output = "\n".join([run.failure, *run.advice])


def _stack_file(image: str, flags: dict[str, str]) -> str:
    extension = {key: value for key, value in flags.items() if key not in ("unusual", "on_failure")}
    service = {"image": image, "environment": {"PORT": "80"}, "ports": ["8080:80"], "deploy": {"replicas": 3}}
    return json.dumps({"services": {SERVICE: service | {"x-flota": extension}}})
