"""Tables of small situations, for tests of pure rules. A row is `SITUATION | RESULT`, and the result may contain `*`.

A situation lists how its objects differ from the normal one, as in `web=job task=failed,unwanted n1=down`. Normally the
service `web` has one replica, whose `task` has run on `n1` from the time 900 until now, which is 1000. These objects
exist only if they are named: `n2`, the later tasks `task2` and `task3`, the service `db` with its `db-task` and
`db-task2`, and the `home` of the volume `data` on `n1`. A line that is indented further continues its row.
"""

import re
from collections.abc import Callable
from random import Random
from textwrap import dedent

from google.protobuf import text_format

from flota.manager.orchestrator.loop import decide
from flota.manager.orchestrator.slots import World
from flota.specs.ownership import STACK
from flota.v1.features import LEVEL
from flota.v1.objects_pb2 import Cluster, Node, Service, Task, VolumeHome
from flota.v1.task_states import CANARY_SLOTS, RELEASE_SLOT, RUN_SLOTS, short_name
from flota.v1.types_pb2 import UpdateStatus
from tests.unit.manager.orchestrator.tables import RUNNING, Tables

# A trait is a list of assignments to fields, with values in protobuf's text format.
_TASK_SPEC = {
    "no-restart": "restart.condition=CONDITION_NONE",
    "on-failure": "restart.condition=CONDITION_ON_FAILURE",
    "one-attempt": "restart.max_attempts=1",
    "volume": "container.mounts={type:TYPE_VOLUME,source:'data'}",
    "share": "container.mounts={type:TYPE_VOLUME,source:'data',volume_driver:{options:{key:'type',value:'nfs'}}}",
    "step": "container.pre_start={}",
    "read-only": "container.mounts={type:TYPE_VOLUME,source:'data',read_only:true}",
    "reader": "container.mounts={type:TYPE_VOLUME,source:'data',read_only:true,volume_on_loss:ON_LOSS_WAIT}",
    "bound": "container.mounts={type:TYPE_VOLUME,source:'data',read_only:true,volume_node_affinity:true}",
    "leased": "container.mounts={type:TYPE_VOLUME,source:'data',volume_on_loss:ON_LOSS_COPY}",
    "tmpfs": "container.mounts={type:TYPE_TMPFS}",
    "checked": "container.healthcheck={test:'CMD',start_period:{seconds:40}}",
    "grace": "container.stop_grace_period.seconds=30",
    "secret": "container.secrets={secret_id:'removed'}",
    "config": "container.configs={config_id:'removed'}",
    "network": "networks={target:'removed'}",
    "needs-n1": "placement.constraints='node.id==n1'",
    "needs-n2": "placement.constraints='node.id==n2'",
    "needs-arm": "placement.platforms={architecture:'arm64'}",
    "beside-db": "placement.constraints='service.db==same-node'",
    "avoids-db": "placement.constraints='service.db!=same-node'",
    "together": "placement.constraints='service.web==same-node'",
    "alone": "placement.constraints='service.web!=same-node'",
    "cpu": "resources.reservations.nano_cpus=1000000000",
    "memory": "resources.reservations.memory_bytes=1024",
    "slot-volume": "container.mounts={type:TYPE_VOLUME,source:'data{{.Task.Slot}}'}",
    "one-per-node": "placement.max_replicas=1",
}
_SERVICE = {name: f"spec.task.{trait}" for name, trait in _TASK_SPEC.items()} | {
    "zero": "spec.replicated.replicas=0",
    "two": "spec.replicated.replicas=2",
    "global": "spec.global={}",
    "job": "spec.replicated_job.total_completions=1 job_status.iteration.index=1",
    "global-job": "spec.global_job={} job_status.iteration.index=1",
    "scheduled": "schedule_status={}",
    "runs": "schedule_status.active.iteration=1",
    "ran": "schedule_status.history={iteration:1,started_at:{}}",
    "stopped": "spec.stopped=true",
    "asleep": "asleep_since={}",
    "start-first": "spec.update.order=ORDER_START_FIRST",
    "serial": "spec.update.parallelism=1",
    "slow": "spec.update={parallelism:1,delay:{seconds:60}}",
    "continues": "spec.update.failure_action=FAILURE_ACTION_CONTINUE",
    "rolls-back": "spec.update.failure_action=FAILURE_ACTION_ROLLBACK",
    "reopened": "update_status.completed_at.seconds=700",
    "in-stack": f"spec.annotations.labels={{key:'{STACK}',value:'shop'}}",
    "asked": "rebalance_asked={}",
    "always": "spec.rebalance=REBALANCE_POLICY_ALWAYS",
    "three": "spec.replicated.replicas=3",
    "published": "spec.endpoint.ports={target_port:80}",
    "short-deadline": "spec.update.deadline.seconds=10",
    "never-lost": "spec.lost_after.never=true",
    "updating": "update_status={state:STATE_UPDATING,started_at:{seconds:800}}",
    "pull-failed": "update_status.prefetch={spec_version:2,failed:{key:'n1',value:'full'}}",
    "from-old": "previous_spec.task.container.image='old'",
    "retried": "update_status.retried_at.seconds=990",
    "long-updating": "update_status.state=STATE_UPDATING",
    "rolling-back": "update_status={state:STATE_ROLLBACK_STARTED,started_at:{seconds:800}}",
    "failed": "update_status={state:STATE_PAUSED,failure:'crash'}",
    "paused": "update_status={state:STATE_PAUSED,paused_by_user:true}",
    "completed": "update_status={state:STATE_COMPLETED,completed_at:{seconds:990}}",
    "rolled-back": "update_status={state:STATE_ROLLBACK_COMPLETED,failure:'crash'}",
    "release": "gate={stage:STAGE_RELEASE,since:{seconds:600}} spec.release.command='migrate'",
    "canary": "gate={stage:STAGE_CANARY,since:{seconds:600}} spec.canary.steps={percent:10,duration:{seconds:60}}",
    "manual-canary": "gate={stage:STAGE_CANARY,since:{seconds:600}} spec.canary.steps={percent:10}",
    "counting": "gate.counted_since.seconds=900",
    "at-barrier": "gate={stage:STAGE_WAITING,barrier:STAGE_RELEASE,since:{}}",
    "after-db": "spec.depends_on={service:'db',condition:CONDITION_STARTED}",
    "after-healthy-db": "spec.depends_on={service:'db',condition:CONDITION_HEALTHY}",
    "after-job": "spec.depends_on={service:'db',condition:CONDITION_COMPLETED}",
}
_STATES = ("preparing", "starting", "complete", "failed", "rejected")
_TASK = (
    {name: f"spec.{trait}" for name, trait in _TASK_SPEC.items()}
    | {name: f"status.state=TASK_STATE_{name.upper()}" for name in _STATES}
    | {
        "pending": "status.state=TASK_STATE_PENDING node_id=''",
        "unschedulable": "status={state:TASK_STATE_PENDING,error:'full'} node_id=''",
        "held": "status.state=TASK_STATE_READY desired_state=TASK_STATE_READY",
        "delayed": "status.state=TASK_STATE_READY desired_state=TASK_STATE_READY not_before.seconds=1005",
        "unwanted": "desired_state=TASK_STATE_SHUTDOWN",
        "removed": "desired_state=TASK_STATE_REMOVE",
        "stopped": "status.state=TASK_STATE_SHUTDOWN desired_state=TASK_STATE_SHUTDOWN",
        "retired": "status.state=TASK_STATE_SHUTDOWN desired_state=TASK_STATE_REMOVE interrupted=true node_id='n3'",
        "serves": r"target_ports={key:'tcp\x2080',value:80}",
        "serving": r"target_ports={key:'tcp\x2080',value:80} status.container.listening_ports=80",
        "to-serve": r"target_ports={key:'tcp\x2080',value:80} served_ports=80",
        "host-port": "endpoint.ports={publish_mode:PUBLISH_MODE_HOST,published_port:80}",
        "with-service": "decisions={by:'stop'}",
        "unhealthy": "status.unready=true",
        "lost": "status={state:TASK_STATE_FAILED,lost:true}",
        "presumed-lost": "desired_state=TASK_STATE_SHUTDOWN set_aside.desired_state=TASK_STATE_RUNNING",
        "returned": "desired_state=TASK_STATE_SHUTDOWN set_aside.desired_state=TASK_STATE_RUNNING "
        "set_aside.reported_at.seconds=1000",
        "move": "status.state=TASK_STATE_READY desired_state=TASK_STATE_READY replaces='task' moves=true standby=true",
        "unplaced": "status={state:TASK_STATE_PENDING,error:'full'} node_id='' former_node_id='n1'",
        "exited-early": "status={state:TASK_STATE_COMPLETE,timestamp:{seconds:901}}",
        "closed": "status.container.served_ports_closed=true status.applied_at.seconds=900",
        "waiting": "status={state:TASK_STATE_STARTING,container:{awaits_ports:true,pid:7}}",
        "stale": "meta.updated_at.seconds=910 status.applied_at.seconds=910",
        "confirmed": "confirmed_until.seconds=1000",
        "old": "spec_version.index=1 spec.container.image='old'",
        "scaled": "spec_version.index=1",
        "young": "meta.created_at.seconds=999 running_since.seconds=999 status.applied_at.seconds=999",
        "looping": "restarts={short_runs:3,attempts:3}",
        "evicted": "evicted='label'",
        "replacing": "replaces='task'",
        "http": "status.container.listening_ports=80",
        "metrics": "status.container.listening_ports=9100",
        "pid": "status.container.pid=7",
        "image-volume": "status.container.unmounted_volumes='/data'",
        "excluded": r"status={state:TASK_STATE_PENDING,error:'scheduling\x20constraints\x20not\x20satisfied'} "
        "node_id=''",
        "too-large": r"status={state:TASK_STATE_PENDING,error:'insufficient\x20resources'} node_id=''",
        "follows": "keeps_affinities=true",
        "earlier": "meta.created_at.seconds=700",
        "needs-room": "status={state:TASK_STATE_PENDING,error:'full'} node_id='' room_after='task'",
        "slot2": "slot=2",
        "n2": "node_id='n2'",
        "release": f"slot={RELEASE_SLOT} desired_state=TASK_STATE_COMPLETE",
        "canary": f"slot={CANARY_SLOTS + 1}",
        "one-off": f"slot={RUN_SLOTS + 1} desired_state=TASK_STATE_COMPLETE",
    }
    | {flag: f"{flag}=true" for flag in ("moves", "failed_move", "standby", "on_trial", "proven", "replaces_running")}
)
_NODE = {
    "rebooted": "reboot={phase:PHASE_RETURNING,restores_spread:true,ready_before:{key:'web',value:1}}",
    "prefetches": "description.prefetches_images=true",
    "roomy": "description.resources.nano_cpus=8000000000",
    "has-data": "description.volumes={name:'data'}",
    "left": "status.state=NODE_STATE_DOWN",
    "down": "status={state:NODE_STATE_DOWN,since:{seconds:995},silent_since:{seconds:990}}",
    "unknown": "status.state=NODE_STATE_UNKNOWN",
    "restarting": "status={state:NODE_STATE_DISCONNECTED,back_by:{seconds:1200}}",
    "just-back": "status.since.seconds=990",
    "flapping": "status={losses:2,returned_at:{seconds:990}}",
    "drained": "spec.availability=NODE_AVAILABILITY_DRAIN",
    "paused": "spec.availability=NODE_AVAILABILITY_PAUSE",
    "shutting-down": "description.shutting_down=true",
    "rebooting": "reboot.phase=PHASE_MOVING",
}
_HOME = {
    "of-web": "writers='web'",
    "moving": "move={phase:PHASE_COPYING,source_id:'n1',target_id:'n2'}",
    "arrived": "move={phase:PHASE_ARRIVED,since:{seconds:999}}",
}
_TRAITS = {Service: _SERVICE, Task: _TASK, Node: _NODE, Cluster: {}, VolumeHome: _HOME}


class Situation:
    """The objects of one row. The trait `none` leaves an object out, and `PATH:VALUE` sets any field."""

    def __init__(self, text: str) -> None:
        self._traits = {"cluster": "", "web": "", "task": "", "n1": ""}
        self._traits |= dict(word.partition("=")[::2] for word in text.split())
        self.tables = tables = Tables()
        self.world = World(tables, tables.now, Random(0))
        self.cluster = self._add(tables.clusters, Cluster(id="cluster", feature_level=LEVEL))
        tables.cluster = self.cluster
        self._add(tables.volume_homes, VolumeHome(id="home", name="data", node_id="n1", epoch=1, used_in_epoch=1))
        self.n1, self.n2 = map(self._node, ("n1", "n2"))
        self.web, self.db = map(self._service, ("web", "db"))
        self.task, self.task2, _ = (self._task(id, self.web) for id in ("task", "task2", "task3"))
        if self.db is not None:
            self._task("db-task", self.db)
            self._task("db-task2", self.db)
        self.tasks, self.nodes = tables.tasks.by("service", "web"), tables.nodes
        assert not self._traits, f"unknown objects in {text!r}"

    def writes(self) -> str:
        """Describe the orchestrator's next decision for `web`."""
        lines = []
        for group in decide("web", self.world).groups:
            lines += [f"create {task.spec.container.image} {short_name(task.desired_state)}" for task in group.create]
            for obj in group.update:
                state = f" {short_name(obj.desired_state)}" if isinstance(obj, Task) else ""
                lines.append(obj.id + state + (f" ({obj.decisions[-1].text})" if obj.decisions else ""))
        return ", ".join(lines)

    def task_writes(self) -> str:
        """Name the tasks that the next decision creates, or whose desired state it changes."""
        # A new message would restart the deadlines.
        self.web.update_status.message = "update in progress"
        lines = []
        for group in decide("web", self.world).groups:
            lines += [f"create {task.spec.container.image}" for task in group.create]
            for obj in group.update:
                if isinstance(obj, Task) and obj.desired_state != self.tables.get(obj).desired_state:
                    lines.append(f"{obj.id} {short_name(obj.desired_state)}" + " aside" * obj.HasField("set_aside"))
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
            stamp.seconds = 900
        task.meta.created_at.nanos = len(self.tables.tasks)
        task.status.applied_at.seconds = task.status.timestamp.seconds = task.meta.updated_at.seconds = 950
        added = self._add(self.tables.tasks, task)
        if task.status.state < RUNNING:
            task.ClearField("running_since")
            task.ClearField("running_since_on_node")
        return added

    def _add(self, table, obj):
        if (names := self._traits.pop(obj.id, "none")) == "none":
            return None
        for name in filter(None, names.split(",")):
            for assignment in [name.replace(":", "=", 1)] if ":" in name else _TRAITS[type(obj)][name].split():
                path, _, value = assignment.partition("=")
                text_format.Merge(f"{path.replace('.', '{')}:{value}{'}' * path.count('.')}", obj)
        table.put(obj)
        return obj


def check(table: str, rule: Callable[..., object]) -> None:
    """Assert that the rule gives the result of each row. With `BEFORE -> AFTER`, the rule gets both situations."""
    wrong = []
    for row in re.sub(r"\n +", " ", dedent(table).strip()).splitlines():
        text, expected = map(str.strip, row.split("|"))
        result = str(rule(*map(Situation, text.split("->")))).strip()
        if not re.fullmatch(re.escape(expected).replace(r"\*", "[^()]*"), result):
            wrong.append(f"{text} | {result}")
    if wrong:
        raise AssertionError("these rows have another result:\n" + "\n".join(wrong))
