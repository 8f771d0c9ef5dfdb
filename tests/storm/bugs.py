"""Seeded bugs, which prove that the storm's checks can fail. `make storm-bugs` runs them.

A bug replaces a piece of a module's source when a node imports it (injection/sitecustomize.py). Independent bugs share
a storm, so each bug also names the words of the finding that it must cause.
"""

# ruff: noqa: E501
import re
from dataclasses import dataclass

from tests.storm import faults, volumes, week


@dataclass(frozen=True)
class Bug:
    name: str
    # `row` has the title prefixes of the rows that must catch the bug, separated by |. `finding` is a regular
    # expression that a finding of each of these rows must match.
    row: str
    finding: str
    module: str
    old: str
    new: str


@dataclass(frozen=True)
class Seeded:
    """A storm whose faults happen once each, in this order."""

    part: str
    faults: tuple
    bugs: tuple[Bug, ...]
    timeout: float = 60.0

    def replacements(self):
        modules = {f"flota.{bug.module}": [] for bug in self.bugs}
        for bug in self.bugs:
            modules[f"flota.{bug.module}"].append((bug.old, bug.new))
        return modules


def _before(anchor, code):
    """The old and the new source of a bug that inserts code."""
    return anchor, code + anchor


def _left_over(thing, finding, command):
    """A bug that runs a command in the node's namespaces when a task has ended. $ID is the task's id."""
    code = f"        __import__('os').system('ID=' + self._id + {'; ' + command!r})\n"
    return Bug(f"{thing} is left for each task", "anything left over", finding, "worker.tasks.teardown",
               *_before("        may_restart = keep and", code))  # fmt: skip


_RELEASES = (
    Bug("a job's first success is forgotten", "jobs run twice", "had succeeded", "manager.orchestrator.modes.jobs",
        "total = job.total_completions",
        "total = job.total_completions + service.spec.annotations.name.startswith('job'); job = type(job)(max_concurrent=1)"),
    Bug("every other scheduled time is skipped", "scheduled runs", r"no run \(skipped", "manager.controllers.schedules.decide",
        *_before("    if refusal:\n", "    if planned // 10 % 2:\n"
                 "        return runs.pass_over(service.schedule_status, JobRun.STATE_SKIPPED, planned, 'still going')\n")),
    Bug("a working commit is deployed at every poll", "commits deployed twice", "runs, and is deployed again",
        "manager.controllers.git_sync.decisions", "    changed.built.update(status.run.built)\n",
        "    changed.built.update(status.run.built)\n    changed.outdated = True\n"),
    Bug("a delivered notice stays in the outbox", "notifications repeated", "reported again",
        "manager.controllers.notifications.outbox", "_remove(notifier, {notice.number for notice in delivered})", "pass"),
    Bug("a failed release command counts as a success", "release commands", "had not succeeded",
        "manager.orchestrator.rollout.release_command", "if task is not None and task.status.state == _COMPLETE:",
        "if task is not None and is_terminal(task):"),
    Bug("a canary's errors are ignored", "canaries misjudged", "answers 500", "specs.rollout.canaries",
        "_error_share(new) - _error_share(old) > allowed", "False"),
    Bug("autoscaling never scales down", "replicas that did not follow", "did not get 1", "manager.controllers.autoscaling",
        "if fewer < replicas:", "if False:"),
    Bug("an encrypted network is not encrypted", "features that failed", "readable on a device",
        "specs.networks.network_options",
        'return spec.driver.options.get(ENCRYPTED_OPTION, "false").lower() in TRUE', "return False"),
    Bug("a defect is logged when a task stops", "internal errors", "KeyError", "worker.tasks.teardown",
        *_before("        may_restart = keep and", "        _log.error('cannot clean up', exc_info=KeyError('seeded'))\n")),
    Bug("a descriptor is leaked for each task", "anything left over", "descriptors in its worker", "worker.tasks.teardown",
        *_before("        self.had_ended = False\n",
                 "        [__import__('os').open('/dev/null', 0) for _ in range(20)]\n")),
)  # fmt: skip
_FAILOVER = (
    Bug("the Raft log is not synced after a large entry", "acknowledged writes lost", "config", "manager.raft.segment",
        "        os.fdatasync(self._descriptor)\n", "        self.lazy = hasattr(self, 'lazy') and self.lazy or len(payload) > 200_000\n        if not self.lazy:\n            os.fdatasync(self._descriptor)\n"),
    Bug("the order of an update is reversed", "containers stopped|moments with two writers", "web.*was stopped|single.*started while",
        "manager.orchestrator.model.update_plan", "start_first=starts_first(spec, config)",
        "start_first=not starts_first(spec, config) and spec.annotations.name != 'db'"),
    Bug("a rollback is reported as a completed update", "updates without", "ended as completed",
        "manager.operations.updates.update_status",
        'changed = _in_state(service, UpdateStatus.STATE_ROLLBACK_STARTED, f"update rolled back',
        'changed = _in_state(service, UpdateStatus.STATE_UPDATING, f"update rolled back'),
    Bug("a problem is never dropped from the list", "problems listed", "seeded", "cli.commands.status",
        '"Attention": list(map(problem_data, problems))',
        '"Attention": [{"Code": "", "Kind": "service", "Name": "gone", "What": "a seeded problem", "State": "active"}]'),
)  # fmt: skip
_OUTAGE = (
    Bug("new tasks of an update get no traffic", "requests failed|services and nodes", "a request to|every node answers", "manager.dispatcher.networks.peers",
        "ready=ready and is_replica(task),", "ready=ready and is_replica(task) and 'VERSION=v1' not in task.spec.container.env,"),
    Bug("status lists no problem", "failures of over a minute", "named no cause", "cli.commands.status",
        '"Attention": list(map(problem_data, problems))', '"Attention": []'),
)  # fmt: skip
_ALARMS = (
    _OUTAGE[0],
    Bug("only failed updates raise an alarm", "outages of over a minute", "without an alarm", "manager.problems.tracker",
        *_before("            if (record := records.get(id)) is not None", "            problem.pending = problem.code != 'update-failed'\n")),
    Bug("an update that goes well raises an alarm", "alarms without", "single is being updated", "manager.problems.rules.deploys",
        "    elif is_under_way(service):\n        yield UPDATE_FAILED.undecided(service)",
        "    elif is_under_way(service):\n        yield UPDATE_FAILED.problem(service, f'{name} is being updated', 'wait')"),
)  # fmt: skip
_VOLUMES = (
    Bug("a lease never ends on its node", "moments with two writers", "started while", "worker.volumes.leases",
        "watchdogs.lease(task_id, lease.until)", "watchdogs.lease(task_id, lease.until + 3600)"),
    Bug("a copy is stated younger than it is", "rows lost", "is not in the database", "manager.volumes.copies.plan",
        "taken_at=timestamp(at),", "taken_at=timestamp(at + 30),"),
    # Only pg_description has this text, so the database still works.
    Bug("a copy changes a byte", "findings of pg_amcheck", ".", "worker.volumes.transfer.applier",
        "write_at(file.descriptor, data, offset)", "write_at(file.descriptor, bytes(data).replace(b'deprecated, use', b'deprecated; use'), offset)"),
    Bug("a former home is deleted", "former homes", "has no db.diverged", "worker.volumes.copy_store",
        "if not await asyncio.to_thread(_may_have_data, self.volumes.directory / volume.name):", "if True:"),
)  # fmt: skip
_WEEK = (
    Bug("a release has no order", "new code without", "starts with code", "manager.controllers.stacks.admission",
        "made = in_release_order(made, plan, live, detach=not needs_verdict)", "made = list(made)"),
    Bug("a volume's writer is rolled back", "downgrades", "starts on files", "manager.controllers.stacks.members",
        "    if not claims_of(service.spec).written:\n        return False", "    if True:\n        return False"),
    Bug("a commit applies the whole file", "starts of a service", "web starts", "stacks.difference",
        "update = self._restored(new, live) if self.restores else self._released(new, live)",
        "update = self._restored(new, live) if self.restores else Update(new, None)"),
    Bug("drift is not shown", "states shown", "not drifted", "manager.controllers.git_sync.decisions",
        "return lines[:_MAX_DRIFT]", "return []"),
)  # fmt: skip
_YEAR = (
    Bug("descriptors are leaked for each task", "growth that", "descriptors in its worker", "worker.tasks.teardown",
        *_before("        self.had_ended = False\n", "        [__import__('os').open('/dev/null', 0) for _ in range(5)]\n")),
    Bug("a manager keeps memory at each step of its clock", "growth that", "memory in its manager", "manager.leader.clock_steps",
        *_before("            self._clock.follow()\n", "            self.kept = [*getattr(self, 'kept', ()), b'x' * 2**21]\n")),
    Bug("a worker exits after a month", "daemons that restarted", "w1: its worker", "worker.agent.session",
        *_before("            sent_at = wall_time()\n", "            import os; self.first = getattr(self, 'first', os.stat('/proc/self').st_mtime)\n"
                 "            if os.uname().nodename == 'w1' and wall_time() > self.first + 30 * 86400 and not os.path.exists('/run/seeded'):\n"
                 "                os.mkdir('/run/seeded'); os._exit(1)\n")),
    _left_over("a link", "links of kind bridge", "ip link add s$(echo $ID | head -c 9) type bridge"),
    _left_over("a mount", "mounts at /run/flota/left", "mkdir -p /run/flota/left/$ID; mount -t tmpfs none /run/flota/left/$ID"),
    _left_over("a cgroup", "cgroups left/ID", "cd /sys/fs/cgroup; [ ! -d pids ] || cd pids; mkdir -p left/$ID"),
    _left_over("a firewall rule", "rules of table left", "nft 'add table left; add chain left rules; add rule left rules counter'"),
)  # fmt: skip


def _update(name, version):
    def update(storm):
        storm.wait(lambda: all(one.verdict for one in storm.record.deploys), "every update ends")
        faults.update(storm, name, version)

    return update


STORMS = {
    "releases": Seeded("services", (faults.job, faults.power_loss), _RELEASES),
    "failover": Seeded(
        "services",
        (_update("web", "v1"), _update("single", "v2"), _update("agent", "broken3"), faults.blackout),
        _FAILOVER,
    ),
    "outage": Seeded("services", (_update("web", "v1"),), _OUTAGE, timeout=40),
    "alarms": Seeded("services", (_update("web", "v1"), _update("single", "v2")), _ALARMS, timeout=80),
    "volumes": Seeded("volumes", (volumes.long_cut,), _VOLUMES),
    "week": Seeded("releases", (week.commits_during_a_repair, week.upgrade_beside_a_mistake), _WEEK),
    "year": Seeded("year", (), _YEAR),
}


def table(seeded, record, rows):
    """Return a table of the rows that caught each bug, and whether all bugs were caught."""
    findings = {row.title: [text for _, text in row.check(record)] for row in rows}
    lines, all_caught = [], True
    for bug in seeded.bugs:
        counts = {title: sum(bool(re.search(bug.finding, text)) for text in texts) for title, texts in findings.items()}
        caught = [f"{title} ({count})" for title, count in counts.items() if count and re.match(bug.row, title)]
        all_caught = all_caught and len(caught) == len(bug.row.split("|"))
        lines.append(f"{bug.name:<52} -> {', '.join(caught) or 'NOT CAUGHT'}")
    return "\n".join(lines), all_caught
