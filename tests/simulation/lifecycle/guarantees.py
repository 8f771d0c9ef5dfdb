"""Judges a Record by the guarantees of the task life cycle. This module and the record import nothing from flota.

Each check yields the time and a description of every violation. No scheduler can act on news that has not reached it,
so the checks allow for the delays below, and for nodes that are out of reach. Every check applies to every history.
Whatever a check lets pass follows from a sentence in docs/reference/lifecycle.md.
"""

import re
from collections.abc import Iterator
from itertools import combinations, filterfalse, pairwise
from math import inf
from typing import NamedTuple

from tests.simulation.comparison.reasons import reason_for
from tests.simulation.lifecycle.histories import NODES
from tests.simulation.lifecycle.programs import UNUSUAL, Behaviour, behaviour_of
from tests.simulation.lifecycle.record import Claim, Command, Record, Run
from tests.simulation.lifecycle.swarm_rules import MONITOR_TIME, RESTART_DELAY, TICK, Program, SwarmModel


class LongerOutage(NamedTuple):
    """A violation with an amount, so that comparison/reasons.toml can list it."""

    time: float
    text: str
    # The commands up to the change that caused it.
    history: str
    excess_seconds: float


type Violation = tuple[float, str] | LongerOutage
type Violations = Iterator[Violation]

# Seconds without a write after which a swarm is at rest.
REST = 25.0
# Seconds in which a report reaches the leader, and its decision reaches the nodes.
_LATENCY = 1.0
# Seconds in which a worker notices that a running program has opened a port, or is sick.
_POLL_TIME = 5.0
# Seconds after a fault in which all nodes have reconnected.
_RECOVERY_TIME = 8.0
# A replica that answers within these seconds is coming back soon.
_SOON = 25.0
_DNS_TTL = 2.0
# Seconds after which a wait for ports may end with a warning: for an unpublished port, and for a served one.
_PORT_WAIT, _SERVED_PORT_WAIT = 60.0, 300.0
# Seconds by which a task's time of creation may be rounded down.
_ROUNDING = 0.001
# Seconds after which a program may exit by design.
_LONG_RUN = 10.0
_OUTAGES = ("disconnect", "power-off")
_FAULTS = (*_OUTAGES, "delay", "failover")
_ATTEMPTS = ("update", "move-port", "retarget", "restart", "rollback", "resume", "stop", "start")
_SPEC_CHANGES = (*_ATTEMPTS, "scale", "configure", "remove")
# Seconds by which an outage may be longer than under Swarm's rules.
_OUTAGE_TOLERANCE = 4.0


# 1. A task gets traffic when it can answer.


def no_traffic_before_listening(record: Record) -> Violations:
    for run in record.runs:
        routings = record.routings_to(run)
        if routings and routings[0].start < run.answers_from and _can_know_readiness(record, run):
            yield routings[0].start, f"{run} gets traffic before it listens"


def starting_tasks_are_the_last_resort(record: Record) -> Violations:
    """A starting task takes no connection that another task would answer, and refuses none that should wait."""
    for routing in record.routings:
        time = routing.start + _LATENCY
        if not routing.starting or time > min(routing.end, record.end) or _is_disturbed(record, time):
            continue
        is_served = any(run.task_id in routing.targets and run.answers(time) for run in record.runs)
        for run in record.runs:
            if run.task_id in routing.starting and run.is_alive(time) and time < min(run.answers_from, run.signalled):
                if is_served:
                    yield time, f"{run} gets traffic before it listens, although another task is ready"
                elif (
                    routing.holds
                    and "dnsrr" not in record.flags
                    and not any(start <= time < end for start, end in run.holds)
                ):
                    yield time, f"{run} refuses connections that should wait"


def traffic_goes_to_the_port_of_its_version(record: Record) -> Violations:
    for run in record.runs:
        for routing in record.routings_to(run):
            if "route" in record.flags and record.during(routing.start - _LATENCY, routing.start, "retarget"):
                # A change of only a route's port applies at once.
                continue
            if routing.targets[run.task_id] != run.port and run.answers(routing.start):
                yield routing.start, f"{run} has port {run.port}, but gets traffic on {routing.targets[run.task_id]}"


def no_traffic_after_failure(record: Record) -> Violations:
    for run in record.runs:
        time = run.failed + _LATENCY
        is_routed = _is_routed(record, run, time)
        if time < record.end and is_routed and not _is_disturbed(record, time):
            yield time, f"{run} has failed, and still gets traffic"


def no_traffic_after_power_loss(record: Record) -> Violations:
    """A node has registered again by the end of `power-off`, but has not reported its tasks yet."""
    for outage in record.during(0, inf, "power-off"):
        time = outage.end - _LATENCY / 2
        if time > record.end or record.during(time - _RECOVERY_TIME, time, *_FAULTS) != [outage]:
            continue
        for run in record.runs:
            is_routed = _is_routed(record, run, time)
            if run.node in outage.words and run.started < outage.start and time < run.rerun and is_routed:
                yield time, f"{run} has ended with its machine, and gets traffic after the boot"


# 2. A ready task stops only when the service can spare it.


def stops_respect_parallelism(record: Record) -> Violations:
    parallelism = int(record.flags.get("parallelism", 1))
    for run, time in _planned_stops(record):
        serving = {other.slot for other in record.runs if other is not run and _seems_to_serve(record, other, time)}
        if run.slot in serving or len(serving) >= _wanted(record, time) - parallelism:
            continue
        awaited = {other.slot for other in record.runs if _is_awaited(record, other, time)} - serving - {run.slot}
        if len(awaited) >= parallelism:
            yield time, f"{run} is stopped while slot {min(awaited)} is not ready; {len(serving)} replicas are left"


def traffic_ends_before_the_signal(record: Record) -> Violations:
    for run, _ in _planned_stops(record):
        withdrawn = max(routing.end for routing in record.routings_to(run))
        if record.during(run.signalled - _RECOVERY_TIME, run.signalled, *_OUTAGES, "stop", "remove"):
            continue
        if run.signalled < withdrawn:
            yield run.signalled, f"{run} gets SIGTERM while it gets traffic"
        elif "dnsrr" in record.flags and run.signalled < withdrawn + _DNS_TTL - 0.01:
            yield run.signalled, f"{run} gets SIGTERM while DNS answers with its address are valid"


def jobs_finish(record: Record) -> Violations:
    for run in record.jobs:
        if run.signalled < inf and not record.during(run.created - _RECOVERY_TIME, run.signalled, *_OUTAGES):
            yield run.signalled, f"{run} is interrupted"


# 3. While a service has no ready task because of a planned change, new connections wait.


def connections_wait(record: Record) -> Violations:
    if "dnsrr" in record.flags:
        # Clients connect to the tasks themselves.
        return
    for run, time in _planned_stops(record):
        successor = next((other for other in record.runs if other.slot == run.slot and other.started > time), None)
        if successor is None or successor.started > time + _SOON or not successor.behaviour.is_good:
            continue
        if not behaviour_of(record.claim_at(time).image).is_good and successor.created > time:
            # The task was stopped for a failing version, as `continue` asks, and a later change brought a good one.
            continue
        # After the failure of a task that got traffic, the lack of tasks is no longer planned.
        failures = (other.failed for other in record.runs if other.failed > time and record.routings_to(other))
        end = min(successor.answers_from, successor.answers_until, *failures)
        if record.during(time, end + _LATENCY, *_OUTAGES, "stop", "remove"):
            continue
        if record.during(time - _LATENCY, end + _LATENCY, "crash"):
            continue
        for routing in record.routings:
            if time <= routing.start < min(end, routing.end) and not routing.targets and not routing.holds:
                yield routing.start, f"{routing.node} refuses connections while {run} is replaced"


def stop_first_never_runs_twice(record: Record) -> Violations:
    if "start_first" in record.flags:
        return
    for first, second in combinations(record.runs, 2):
        if first.slot != second.slot or not first.is_alive(second.started):
            continue
        # A slot that is removed and added again is a new replica.
        if not record.during(first.created, second.started, "disconnect") and not _shrinks(record, first, second):
            yield second.started, f"{second} starts while {first} runs"


# 4. A bad version fails its update, and the failure action runs.


def failed_tasks_fail_the_update(record: Record) -> Violations:
    for claim in _transitions(record, "completed"):
        began, usual = _last_change(record, claim.start, *_ATTEMPTS), _exits_by_design(record, claim.start)
        # As in Swarm, any change of the service, also a `scale`, begins a paused update anew.
        scaled = _last_change(record, claim.start, "scale", "configure")
        began = max([began, *(pause.start for pause in _transitions(record, "paused") if pause.start < scaled)])
        new = (run for run in record.runs if run.image == claim.image and run.created >= began)
        failed = {run.slot: run for run in new if run.failed < claim.start - _LATENCY and run not in usual}
        known = [run for run in failed.values() if not _is_disturbed(record, run.failed)]
        if len(known) > _admitted_failures(record, claim):
            yield claim.start, f"the update is completed although {known[0]} has failed"


def failure_action_runs(record: Record) -> Violations:
    """A version that fails at once never succeeds, and costs one batch of replicas unless the user asked to go on."""
    action = record.flags.get("on_failure", "pause")
    for command, before in _undisturbed_updates(record):
        behaviour = behaviour_of(command.words[1])
        is_deaf = behaviour.listens_after == inf and (record.is_exposed or "health" in record.flags)
        fails_at_once = min(behaviour.exits_after, behaviour.sick_after) < 3 and not behaviour.only_on
        if not (is_deaf or fails_at_once):
            continue
        end = min(command.end, record.end)
        state = record.claim_at(end).update_state
        has_failed = command.status == 1 and state.startswith("rollback" if action == "rollback" else "paused")
        # Guarantee 2 outranks `continue`: a quorum gives up no further member.
        is_blocked = action == "continue" and _is_quorum(record) and command.status != 0 and state == "updating"
        if not has_failed and not is_blocked:
            yield end, f"`{command}` exits with {command.status}, and the update is {state}"
        stopped = [run for run in before if not run.answers(end)]
        if (action != "continue" or _is_quorum(record)) and len(stopped) > int(record.flags.get("parallelism", 1)):
            yield end, f"`{command}` has stopped {len(stopped)} good replicas"


def good_updates_succeed(record: Record) -> Violations:
    for command, _ in _undisturbed_updates(record):
        if behaviour_of(command.words[1]).is_good and command.status != 0:
            yield min(command.end, record.end), f"`{command}` exits with {command.status}: {command.output}"


# 5. Success is true.


def success_is_true(record: Record) -> Violations:
    successes = [(command.end, f"`{command}` exits with 0") for command in record.commands if command.status == 0]
    completed = "the update is completed"
    successes += [(claim.start, completed) for claim in _transitions(record, "completed")]
    successes += [
        (new.start, "the mark is green") for old, new in pairwise(record.claims) if new.is_green > old.is_green
    ]
    for time, success in successes:
        if _is_disturbed(record, time):
            continue
        image = record.claim_at(time).image
        ready = {run.slot for run in record.runs if run.image == image and _seems_ready(record, run, time)}
        ready |= {run.slot for run in _exits_by_design(record, time) if run.failed > time - _SOON}
        admitted = _admitted_failures(record, record.claim_at(time)) if success == completed else 0
        if len(ready) + admitted < _placeable(record, time):
            yield time, f"{success}, but {len(ready)} replicas of {image} are ready"


def completed_versions_have_served(record: Record) -> Violations:
    """Whatever the faults, no update or rollback ends a service's answers and then reports success."""
    if not record.is_exposed:
        return
    for claim in (*_transitions(record, "completed"), *_transitions(record, "rollback_completed")):
        began = _last_change(record, claim.start, "update", "restart", "rollback")
        had_served = any(run.answers_from + _POLL_TIME < min(began, run.answers_until) for run in record.runs)
        new = [
            run for run in record.runs if run.image == claim.image and run.started < claim.start and began < run.ended
        ]
        if had_served and new and claim.replicas != 0 and all(run.answers_from > claim.start for run in new):
            yield claim.start, f"the change to {claim.image} is completed, although none of its tasks has answered"


def commands_warn(record: Record) -> Violations:
    for command in record.commands:
        if command.status != 0 or record.during(command.start - _RECOVERY_TIME, command.end, *_FAULTS):
            continue
        for run in record.runs:
            was_killed = run.was_killed and command.start < run.signalled and run.ended < command.end - _LATENCY
            if was_killed and run.failed == inf and "grace period" not in command.output:
                yield command.end, f"`{command}` does not say that {run} was killed"
            is_routed = any(routing.start < command.end < routing.end - _LATENCY for routing in record.routings_to(run))
            is_deaf = is_routed and record.is_exposed and run.started < command.end < run.answers_from
            if is_deaf and not run.behaviour.is_proxy and "listen" not in command.output:
                yield command.end, f"`{command}` does not say that {run} does not listen"


# 6. A rollback never leads to a version that failed.


def rollbacks_avoid_failed_versions(record: Record) -> Violations:
    for claim in _transitions(record, "rollback_started"):
        earlier = [other for other in record.claims if other.start < claim.start and other.image == claim.image]
        if any(other.update_state == "completed" or (other.is_green and other.replicas != 0) for other in earlier):
            continue
        failures = (run for run in record.runs if run.image == claim.image and not run.behaviour.is_good)
        was_paused = any(other.update_state == "paused" for other in earlier)
        # A second rollback undoes the first, as in Swarm, if the version had not failed by then.
        left = min(other.start for other in record.claims if all(other.start > old.start for old in earlier))
        is_undo = record.claim_at(left).update_state.startswith("rollback")
        known_until = (left if is_undo else claim.start) - _LATENCY
        if any(was_paused or run.failed < known_until for run in failures):
            yield claim.start, f"a rollback leads to {claim.image}, which has failed"


# 7. Never worse than Swarm.


def never_worse_than_swarm(record: Record) -> Violations:
    for command in _comparable_changes(record):
        start, end = command.start, min(command.end, record.end)
        version = None if command.words[0] == "recover" else _wanted_version(record, start)
        # The model plays on after a command that gave up early.
        duration = end - start + (_SOON if command.status == 0 else 300)
        allowed = SwarmModel(record.flags, _programs_at(record, start)).outage(version, duration)
        if allowed is None:
            continue
        # The model has no health, and completes the update to a version that crashes after the monitor time.
        is_faulty = version is not None and not version.is_good and version not in UNUSUAL.values()
        if command.status != 0 and not is_faulty:
            yield end, f"`{command}` works in Swarm, but exits with {command.status}: {command.output}"
        stopped = [run for run in record.runs if start <= run.signalled < end]
        for old, new in combinations(stopped, 2):
            if old.slot == new.slot and new.created >= start and new.behaviour.sick_after == inf:
                yield new.signalled, f"{new} is stopped, whereas Swarm lets it run"
        # The runs of a program that exits by design may end together by chance.
        exits = [run for run in record.runs if run.answers_from < run.failed and start < run.failed < end]
        allowed += sum(RESTART_DELAY + run.behaviour.listens_after for run in exits)
        ticks = (start + tick * TICK for tick in range(int((end - start) / TICK)))
        outage = sum(TICK for time in ticks if not _is_answered(record, time))
        # A replacement is on trial beside an old task that counts as ready, even if that task does not answer.
        is_on_trial = "start_first" in record.flags and not _is_answered(record, start)
        tolerance = MONITOR_TIME + TICK if is_on_trial else _OUTAGE_TOLERANCE
        excess = outage - allowed - tolerance - _DNS_TTL * ("dnsrr" in record.flags)
        if excess > 0:
            text = f"`{command}` leaves clients without an answer for {outage} s, and Swarm for {allowed} s"
            history = "; ".join(map(str, record.commands[: record.commands.index(command) + 1]))
            yield LongerOutage(end, text, history, excess)


def remedies_work(record: Record) -> Violations:
    for command in record.commands:
        if not command.is_remedy:
            continue
        start, end = command.start, min(command.end, record.end)
        if command.is_refused:
            yield start, f"the remedy `{command}` is refused: {command.output}"
        later = [other for other in record.commands if start < other.start < end]
        if later or _is_disturbed(record, start) or _placeable(record, end) < _wanted(record, end):
            continue
        if behaviour_of(record.claim_at(start + 0.005).image).is_good and command.status != 0:
            yield end, f"the remedy `{command}` exits with {command.status}: {command.output}"
        if not any(start <= claim.start < start + _SOON for claim in record.claims):
            yield start, f"the remedy `{command}` changes nothing"


# Every change ends or names what blocks it, and a swarm left alone comes to rest.


def comes_to_rest(record: Record) -> Violations:
    claim, end = record.claims[-1], record.end
    is_unfinished = claim.update_state in ("updating", "rollback_started")
    is_awaited = bool(record.during(end, end, *_SPEC_CHANGES))
    if is_unfinished and not claim.message:
        yield end, "the update neither ends nor says what blocks it"
    if claim.image and not behaviour_of(claim.image).is_good:
        return
    if _placeable(record, end) < _wanted(record, end):
        return
    if "paused" in claim.update_state:
        if not _has_reason_to_pause(record):
            yield end, f"the change to a good version is paused: {claim.update_message}"
        return
    if is_unfinished or is_awaited or record.last_write > end - REST:
        yield end, f"the swarm does not come to rest: {claim.message}"
        return
    alive = [run for run in record.runs if run.is_alive(end)]
    if [run.image for run in alive] != [claim.image] * _wanted(record, end):
        yield end, f"{_wanted(record, end)} of {claim.image} are wanted, but these run: {', '.join(map(str, alive))}"
    for routing in record.routings:
        if routing.end > end and routing.targets.keys() != {run.task_id for run in alive}:
            yield end, f"{routing.node} routes to {len(routing.targets)} tasks, but {len(alive)} run"
    for run in alive:
        if not record.routings_to(run):
            yield end, f"{run} never gets traffic"
        if run.node in _drained(record, end):
            yield end, f"{run} stays on a drained node"


CHECKS = (
    never_worse_than_swarm,
    remedies_work,
    stop_first_never_runs_twice,
    no_traffic_after_failure,
    starting_tasks_are_the_last_resort,
    no_traffic_before_listening,
    traffic_goes_to_the_port_of_its_version,
    no_traffic_after_power_loss,
    stops_respect_parallelism,
    traffic_ends_before_the_signal,
    jobs_finish,
    connections_wait,
    failed_tasks_fail_the_update,
    failure_action_runs,
    good_updates_succeed,
    success_is_true,
    completed_versions_have_served,
    commands_warn,
    rollbacks_avoid_failed_versions,
    comes_to_rest,
)


def violations(record: Record) -> dict[str, str]:
    """Return the first violation of each check, by the check's name. Those in reasons.toml are left out."""
    firsts = {check.__name__: min(filterfalse(is_listed, check(record)), default=None) for check in CHECKS}
    return {name: f"at {first[0]:.2f} s, {first[1]}" for name, first in firsts.items() if first}


def is_listed(violation: Violation) -> bool:
    if not isinstance(violation, LongerOutage):
        return False
    measure = "seconds without an answer"
    return bool(reason_for("lifecycle", "Swarm", violation.history, measure, violation.excess_seconds))


def _is_disturbed(record: Record, time: float) -> bool:
    """Whether a fault may have kept news from the leader or from a node."""
    return bool(record.during(time - _RECOVERY_TIME, time, *_FAULTS))


def _is_routed(record: Record, run: Run, time: float) -> bool:
    return any(routing.start <= time < routing.end for routing in record.routings_to(run))


def _wanted_version(record: Record, time: float) -> Behaviour:
    """Return how new tasks behave after the change that begins at `time`."""
    image = record.claim_at(time + 0.005).image
    return behaviour_of("never-listens" if record.hung_since.get(image, inf) <= time else image)


def _is_answered(record: Record, time: float) -> bool:
    if any(run.behaviour.is_worker and run.answers(time) for run in record.runs):
        return True
    current = [routing.targets | routing.starting for routing in record.routings if routing.start <= time < routing.end]
    return any(ports.get(run.task_id) == run.port for run in record.runs if run.answers(time) for ports in current)


def _comparable_changes(record: Record) -> list[Command]:
    """Return the changes to a working program that no other change or fault has interrupted."""
    if "unusual" in record.flags:
        changes = record.during(0, inf, "update", "restart", "rollback", "retarget", "recover")
        return [
            change
            for change in changes
            if not any(change.start < other.start < change.end for other in record.commands) and not change.is_refused
        ]
    updates = (command for command, _ in _undisturbed_updates(record) if behaviour_of(command.words[1]).is_good)
    return [update for update in updates if not record.during(update.start - _RECOVERY_TIME, update.end, "failover")]


def _programs_at(record: Record, time: float) -> Iterator[Program]:
    """Yield the program of each slot, as the model of Swarm takes it over."""
    for run in {run.slot: run for run in record.runs if run.started <= time < run.signalled}.values():
        if run.is_alive(time):
            yield Program(
                run.behaviour,
                run.started - time,
                _is_answered(record, time) or not run.answers(time),
                run.answers(time),
            )
        elif "unusual" in record.flags:
            yield Program(run.behaviour, RESTART_DELAY)


def _has_reason_to_pause(record: Record) -> bool:
    """Whether a task of the last change has failed or could not listen, or the change lacked a node."""
    paused = _transitions(record, record.claims[-1].update_state)[-1]
    began = _last_change(record, paused.start, *_ATTEMPTS)
    new = [run for run in record.runs if run.image == paused.image and began < run.ended and run.started < paused.start]
    has_failed = any(run.failed <= paused.start or run.answers_from > paused.start for run in new)
    moments = (claim.start for claim in record.claims if began <= claim.start <= paused.start)
    lacked_node = any(_placeable(record, time) < _wanted(record, time) for time in moments)
    return has_failed or lacked_node


def _is_quorum(record: Record) -> bool:
    return "volume_per_slot" in record.flags and "global" not in record.flags


def _admitted_failures(record: Record, claim: Claim) -> int:
    """As in Swarm, the failure action `continue` completes an update with failed slots. It has to say how many."""
    remark = re.search(r"(\d+) of \d+ new tasks failed", claim.update_message)
    return int(remark[1]) if remark and record.flags.get("on_failure") == "continue" else 0


def _last_change(record: Record, time: float, *verbs: str) -> float:
    """Return the moment just before the last of these commands, because a task's time of creation is rounded."""
    return max(command.start for command in record.during(0, time, "create", *verbs)) - _ROUNDING


def _exits_by_design(record: Record, time: float) -> list[Run]:
    """Return the new version's exits after a long run: with status 0, or like those of a completed version."""
    began, image = _last_change(record, time, "update", "restart"), record.claim_at(time).image
    late = [run for run in record.runs if run.started + _LONG_RUN < run.failed < time and not run.behaviour.is_good]
    new = [run for run in late if run.image == image and run.created >= began]
    # The command `crash` says nothing about a program.
    by_itself = [run for run in late if run.behaviour.exits_after < run.failed - run.started + _ROUNDING]
    earlier = (claim for claim in record.claims if claim.start < time)
    completed = {claim.image for claim in earlier if claim.is_green or claim.update_state == "completed"}
    is_usual = any(run not in new and run.image in completed for run in by_itself)
    return [run for run in new if is_usual or (run in by_itself and run.behaviour.exit_code == 0)]


def _can_know_readiness(record: Record, run: Run) -> bool:
    """Whether a health check, or the replicas that ran when the task was created, show when the program is ready."""
    if run.is_rerun:
        return False
    if "health" in record.flags:
        return True
    if run.answers_from == inf and not record.is_exposed:
        # Nothing says that the new version of an internal service has to listen.
        return False
    if _wait_has_timed_out(record, run):
        return False
    time = run.created
    replicas = [other for other in record.runs if other.is_alive(time - _LATENCY) and record.routings_to(other)]
    have_listened = all(other.answers_from < time - _POLL_TIME for other in replicas)
    # A replica that was cut off before it listened looks like a passive one, until the leader notices its loss.
    routed = [other for other in record.runs if _is_routed(record, other, time)]
    for outage in record.during(time - _RECOVERY_TIME, time, *_OUTAGES):
        if any(
            other.node in outage.words and outage.start < other.answers_from + _POLL_TIME for other in replicas + routed
        ):
            return False
    last_routed = {other.slot: other for other in record.runs if other.started < time and record.routings_to(other)}
    lost = (other for other in last_routed.values() if other.signalled == other.failed == inf)
    portless = (other for other in lost if not other.behaviour.other_port)
    if any(other.started + MONITOR_TIME <= other.ended < min(time, other.answers_from) for other in portless):
        # It ended with its machine, without any port.
        return False
    return bool(replicas) and have_listened and not record.during(time - _LATENCY, time + _ROUNDING, "start")


def _wait_has_timed_out(record: Record, run: Run) -> bool:
    """Whether the task has started at the end of its wait. With served ports, its version has to serve for that."""
    routings = record.routings_to(run)
    if not routings:
        return False
    started = routings[0].start
    if not record.is_exposed:
        return started >= run.started + _PORT_WAIT
    has_served = any(other.image == run.image and other.answers_from < started + _SOON for other in record.runs)
    return has_served and started >= run.started + _SERVED_PORT_WAIT


def _withdrawn_at(record: Record, run: Run) -> float:
    """Return when the first node that knows the service finally stopped routing to the program."""
    ends = {routing.node: routing.end for routing in record.routings_to(run)}
    return min((routing.start for routing in record.routings if ends.get(routing.node) == routing.start), default=inf)


def _planned_stops(record: Record) -> Iterator[tuple[Run, float]]:
    """Yield each good program that flota took out of a running service, with the time at which its traffic ended."""
    for run in record.runs:
        if run.signalled == inf or not run.behaviour.is_good or not record.routings_to(run):
            continue
        time = min(_withdrawn_at(record, run), run.signalled)
        outages = record.during(time - _RECOVERY_TIME, time, *_OUTAGES)
        is_lost = any(run.node in outage.words for outage in outages)
        is_stopped = any(record.claim_at(moment).replicas == 0 for moment in (time - _LATENCY, time, run.signalled))
        if run.answers_from < time and not is_lost and not is_stopped:
            yield run, time


def _seems_ready(record: Record, run: Run, time: float) -> bool:
    """Whether the program is ready, as far as anybody outside it can know."""
    since = run.answers_from if _can_know_readiness(record, run) else run.started
    return since <= time < min(run.failed, run.signalled, run.ended) + _LATENCY


def _seems_to_serve(record: Record, run: Run, time: float) -> bool:
    is_unreported = bool(record.during(run.ended - _RECOVERY_TIME, run.ended + _LATENCY, *_FAULTS))
    if run.signalled == inf and run.started <= time < run.ended + _SOON and is_unreported:
        return True
    return _seems_ready(record, run, time) and (
        run.failed < inf or time < min(_withdrawn_at(record, run), run.signalled)
    )


def _is_awaited(record: Record, run: Run, time: float) -> bool:
    """Whether a replica that is on its way counts against the parallelism."""
    if run.created > time - _LATENCY and not any(
        other.slot == run.slot and other.started < time for other in record.runs
    ):
        return False
    if not time < run.answers_from < run.answers_until:
        return False
    if _is_quorum(record):
        return True
    if run.created > time:
        return False
    failures = sum(other.slot == run.slot and other.failed < time for other in record.runs)
    is_cut_off = record.during(time - _RECOVERY_TIME, time, *_OUTAGES, "shutdown")
    return run.behaviour.is_good and run.answers_from < time + _SOON and failures < 2 and not is_cut_off


def _shrinks(record: Record, first: Run, second: Run) -> bool:
    claims = [claim for claim in record.claims if claim.replicas and claim.start <= second.started]
    return any(new.replicas < old.replicas and new.start > first.created for old, new in pairwise(claims))


def _drained(record: Record, time: float) -> set[str]:
    latest = {command.words[1]: command.words[0] for command in record.during(0, time, "drain", "activate")}
    return {node for node, verb in latest.items() if verb == "drain"}


def _closed_nodes(record: Record, time: float) -> set[str]:
    reboots = record.during(time - _LATENCY, time, "reboot")
    rebooting = {node for command in reboots for node in command.words[1:]}
    return _drained(record, time) | _drained(record, time - _LATENCY) | rebooting


def _wanted(record: Record, time: float) -> int:
    replicas = record.claim_at(time).replicas
    return len(NODES) - len(_closed_nodes(record, time)) if replicas is None else replicas


def _placeable(record: Record, time: float) -> int:
    """Return how many of the wanted replicas are sure to have a node. Simulated volumes do not move."""
    closed = _closed_nodes(record, time)
    wanted = _wanted(record, time)
    if len(closed) == len(NODES):
        return 0
    if "global" in record.flags or not {"volume", "volume_per_slot"} & record.flags.keys():
        return wanted
    earlier = [run for run in record.runs if run.created <= time]
    stranded = {run.slot for run in earlier if run.node in closed}
    if stranded and "volume" in record.flags:
        # A new slot may have to run beside the service's volume.
        stranded |= {str(slot) for slot in range(1, wanted + 1)} - {run.slot for run in earlier}
    if "volume_per_slot" in record.flags:
        stranded = {slot for slot in stranded if int(slot) <= wanted}
    return max(0, wanted - len(stranded))


def _transitions(record: Record, state: str) -> list[Claim]:
    changes = (new for old, new in pairwise(record.claims) if (old.update_state, old.image) != (state, new.image))
    return [claim for claim in changes if claim.update_state == state]


def _undisturbed_updates(record: Record):
    """Yield each update of a healthy service that only failovers overlap, with the programs that served before it."""
    for command in record.during(0, inf, "update"):
        start = command.start
        others = record.during(start, command.end, *_SPEC_CHANGES, "drain", "activate", "reboot")
        faults = record.during(start - _RECOVERY_TIME, command.end, *_OUTAGES, "crash", "delay", "rebalance")
        before = [run for run in record.runs if run.is_alive(start)]
        is_healthy = all(
            run.behaviour.is_good and run.answers(start - _POLL_TIME) and run.answers(start) for run in before
        )
        if others == [command] and not faults and is_healthy and len(before) == _placeable(record, start) > 0:
            yield command, before
