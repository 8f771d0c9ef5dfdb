"""Tables of small situations, for tests of pure rules.

    # A failed task is replaced, unless its service never restarts tasks.
    task=failed                | create new, task SHUTDOWN
    task=failed web=no-restart | task SHUTDOWN

A sentence after `#` states the rule of the rows below it. A row is `SITUATION | RESULT`, and a line that is indented
further continues it. In a result, `nothing` is the empty text, and `*` is any text without parentheses.

A situation lists the traits by which its objects differ from the normal ones. The package `traits` explains each trait.
Normally the service `web` has one replica, whose `task` has run on the node `n1` for 100s. Other objects exist only if
the row names them: `n2`, the newer tasks `task2` and `task3`, the service `db` with its `db-task` and `db-task2`, and
the `home` of the volume `data`. Every task is in slot 1 unless the row says otherwise. `task=none` leaves the task out.

Many results list the writes of the orchestrator's next decision, with the recorded reason in parentheses:

    create new      creates a task with the image `new`
    task READY      the task's desired state is READY: it may be prepared, but not started
    task RUNNING    the task may run; COMPLETE means the same for a job
    task SHUTDOWN   the task has to stop, and stays in the history
    task REMOVE     the task has to stop, and is then deleted
"""

import re
from collections.abc import Callable, Iterator
from itertools import groupby
from random import Random
from textwrap import dedent

from flota.manager.orchestrator.model.decisions import World
from flota.manager.orchestrator.service_decision import decide
from flota.specs.task_states import short_name
from flota.v1.objects_pb2 import Node, Service, Task, VolumeHome
from flota.v1.types_pb2 import UpdateStatus
from tests.present_release import new_cluster
from tests.unit.manager.orchestrator.tables import RUNNING, Tables
from tests.unit.manager.orchestrator.traits import NOW, apply_trait

_NORMAL = {
    Service: "has one replica",
    Task: "has run in slot 1 on n1 for 100s",
    Node: "is ready",
    VolumeHome: "of the volume `data` is n1",
}


class Situation:
    """The objects of one row."""

    def __init__(self, text: str) -> None:
        self._traits = {"cluster": "", "web": "", "task": "", "n1": ""}
        self._traits |= dict(word.partition("=")[::2] for word in text.replace(", ", ",").split())
        self.in_words: list[str] = []
        self.tables = tables = Tables(with_cluster=False)
        self.world = World(tables, tables.now, Random(0))
        self.cluster = self._add(tables.clusters, new_cluster("cluster"))
        tables.cluster = self.cluster
        self._add(tables.volume_homes, VolumeHome(id="home", name="data", node_id="n1", epoch=1, used_in_epoch=1))
        self.n1, self.n2 = map(self._node, ("n1", "n2"))
        self.web, self.db = map(self._service, ("web", "db"))
        self.task, self.task2, _ = (self._task(id, self.web) for id in ("task", "task2", "task3"))
        if self.db is not None:
            self._task("db-task", self.db)
            self._task("db-task2", self.db)
        self.tasks, self.nodes = tables.tasks.by("service", "web"), tables.nodes
        if self.web is not None and not self.web.update_status.HasField("prefetch"):
            tables.prefetch()
        assert not self._traits, f"unknown objects in {text!r}"

    def created_task(self) -> Task:
        """Return the only task that the next decision creates."""
        [task] = [task for group in decide("web", self.world).groups for task in group.create]
        return task

    def writes(self) -> str:
        """Describe the orchestrator's next decision for `web`."""
        lines = []
        for group in decide("web", self.world).groups:
            lines += [f"create {task.spec.container.image} {short_name(task.desired_state)}" for task in group.create]
            lines += map(self._describe_write, group.update)
        return ", ".join(lines)

    def _describe_write(self, obj: Task | Service) -> str:
        reason = f" ({obj.decisions[-1].text})" if obj.decisions else ""
        if isinstance(obj, Task):
            return f"{obj.id} {short_name(obj.desired_state)}{reason}"
        if reason:
            return obj.id + reason
        stored = self.tables.services.get(obj.id)
        if obj.waits_for != stored.waits_for:
            return f"{obj.id} waits for {obj.waits_for or 'nothing'}"
        fields = [name for name in obj.DESCRIPTOR.fields_by_name if getattr(obj, name) != getattr(stored, name)]
        return f"{obj.id} changes its {' and '.join(fields)}"

    def task_writes(self) -> str:
        """Name the tasks that the next decision creates, or whose desired state it changes."""
        # A new message would restart the deadlines.
        self.web.update_status.message = "update in progress"
        lines = []
        for group in decide("web", self.world).groups:
            lines += [f"create {task.spec.container.image}" for task in group.create]
            for obj in group.update:
                if isinstance(obj, Task) and obj.desired_state != self.tables.get(obj).desired_state:
                    remark = " as presumed lost" if obj.HasField("set_aside") else ""
                    lines.append(f"{obj.id} {short_name(obj.desired_state)}{remark}")
        return ", ".join(lines)

    def update_message(self) -> str:
        return self._update_status().message

    def update_result(self) -> str:
        status = self._update_status()
        return status.failure or status.message

    def _update_status(self) -> UpdateStatus:
        """Return the status after the next decision. A new message restarts the deadlines, so it is stored first."""
        for _ in range(2):
            written = (obj for group in decide("web", self.world).groups for obj in group.update)
            status = next((obj for obj in written if isinstance(obj, Service)), self.web).update_status
            self.web.update_status.message = status.message
        return status

    def _node(self, id: str) -> Node | None:
        description = {"hostname": id, "platform": {"architecture": "x86_64"}}
        return self._add(self.tables.nodes, Node(id=id, description=description, status={"state": "NODE_STATE_READY"}))

    def _service(self, id: str) -> Service | None:
        spec = {"annotations": {"name": id}, "replicated": {"replicas": 1}, "task": {"container": {"image": "new"}}}
        return self._add(self.tables.services, Service(id=id, spec=spec, spec_version={"index": 2}))

    def _task(self, id: str, service: Service) -> Task | None:
        spec = service.spec
        task = Task(id=id, service_id=service.id, service_annotations=spec.annotations, spec=spec.task, node_id="n1")
        task.spec_version.CopyFrom(service.spec_version)
        task.slot = 0 if spec.WhichOneof("mode").startswith("global") else 1
        task.status.state = task.desired_state = RUNNING
        if service.HasField("job_status"):
            task.MergeFrom(Task(job_iteration=service.job_status.iteration, desired_state="TASK_STATE_COMPLETE"))
        for stamp in (task.meta.created_at, task.running_since, task.running_since_on_node):
            stamp.seconds = NOW - 100
        task.meta.created_at.nanos = len(self.tables.tasks)
        task.status.applied_at.seconds = task.status.timestamp.seconds = task.meta.updated_at.seconds = NOW - 50
        added = self._add(self.tables.tasks, task)
        if task.status.state < RUNNING:
            task.ClearField("running_since")
            task.ClearField("running_since_on_node")
        return added

    def _add(self, table, obj):
        names = self._traits.pop(obj.id, None)
        if names is None:
            return None
        if names == "none":
            self.in_words.append(f"{obj.id} does not exist")
            return None
        meanings = [apply_trait(name, obj) for name in names.split(",") if name]
        if meanings or obj.id != "cluster":
            self.in_words.append(f"{obj.id} {'; '.join(meanings) or _NORMAL[type(obj)]}")
        table.put(obj)
        return obj


def _rows(table: str) -> Iterator[tuple[str, str, str]]:
    """Yield the rule, the situation and the expected result of each row."""
    lines = re.sub(r"\n +", " ", dedent(table).strip()).splitlines()
    rule = ""
    for is_rule, group in groupby(filter(None, lines), lambda line: line.startswith("#")):
        if is_rule:
            rule = " ".join(line.removeprefix("# ") for line in group)
            continue
        for row in group:
            situation, expected = map(str.strip, row.split("|"))
            assert rule, f"no rule stands above the row {row!r}"
            assert expected, f"write `nothing` for the empty result of the row {row!r}"
            yield rule, situation, expected


def check(table: str, result_of: Callable[..., object]) -> None:
    """Assert that the function gives the result of each row. With `BEFORE -> AFTER`, it gets both situations."""
    failures = []
    for rule, text, expected in _rows(table):
        cases = [Situation(part) for part in text.split("->")]
        in_words = "\nand then:\n  ".join("\n  ".join(case.in_words) for case in cases)
        description = f"rule: {rule}\nrow: {text}\n  {in_words}\nexpected: {expected}"
        try:
            result = str(result_of(*cases)).strip()
        except Exception as error:
            error.add_note(description)
            raise
        pattern = "(nothing)?" if expected == "nothing" else re.escape(expected).replace(r"\*", "[^()]*")
        if not re.fullmatch(pattern, result):
            failures.append(f"{description}\nbut got: {result or 'nothing'}")
    if failures:
        raise AssertionError("\n\n".join(["these rows have another result:", *failures]))
