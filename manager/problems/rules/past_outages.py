"""Outages that are over by the time a leader can report them."""

from flota.manager.clocks.clock import seconds
from flota.manager.problems.model import SWARM, WARNING, Code, Findings, View, each_service, utc, whole_swarm
from flota.manager.problems.rules.nodes import DOWN
from flota.specs.messages.command_lines import shell_words
from flota.specs.messages.diagnostics import offer
from flota.specs.messages.status_phrases import causes_of
from flota.specs.nodes.node_names import node_name
from flota.specs.volumes.copies import lease_of
from flota.v1.objects_pb2 import Service

# Seconds for which an outage is listed after its end.
LISTED_FOR = 600.0
# A time without a leader raises an alarm from this many seconds on. A pause and a slow election together are shorter.
LONG_WITHOUT_LEADER = 30.0
# A shorter time is listed if this many elections failed. Good machines may have a split vote or two.
_MANY_FAILED_ELECTIONS = 3

LEADER_OUTAGE = Code(
    "leader-outage",
    "swarm",
    WARNING,
    meaning="The managers had no leader for 30 seconds or more, so nothing was changed, replaced or reported. The "
    "next leader lists this problem for ten minutes.",
)
LEASE_EXPIRED = Code(
    "task-lease-expired",
    "replicas",
    WARNING,
    meaning="A task was killed because its node could not renew the [lease](volume-copies.md) of its volume. The node "
    "was down or partitioned, or most managers were. Each such task is listed for ten minutes.",
    remedy="If the service should outlast such outages, give the mount a longer `lease=`.",
)


@whole_swarm(every=0)
def leader_outage(view: View) -> Findings:
    outage = view.facts.leader_outage()
    if outage is not None and abs(view.now - outage.ended_at) < LISTED_FOR:
        is_long = outage.seconds >= LONG_WITHOUT_LEADER
        if is_long or outage.failed_elections >= _MANY_FAILED_ELECTIONS:
            leaders = (view.store.nodes.get(member.node_id) for member in view.facts.members() if member.leader)
            name = next((node_name(node) for node in leaders if node is not None), "a manager")
            duration = f" for {outage.seconds:.0f} s" if outage.seconds else ""
            text = f"the swarm had no leader{duration}, until {name} was elected at {utc(outage.ended_at)}"
            if outage.failed_elections:
                text += f"; failed elections: {outage.failed_elections}"
            # Only an alarm has an episode, by which a later leader recognizes its record.
            episode = utc(outage.ended_at) if is_long else ""
            fix = f"on {name}: journalctl -u flota"
            yield LEADER_OUTAGE.problem(SWARM, text, fix, episode=episode, pending=not is_long)
            return
    record = view.store.problems.get(LEADER_OUTAGE.id_of(SWARM))
    if record is not None and record.episode and abs(view.now - seconds(record.since)) < LISTED_FOR:
        yield LEADER_OUTAGE.problem(SWARM, record.text, record.fix, episode=record.episode)


@each_service
def expired_leases(view: View, service: Service) -> Findings:
    if not lease_of(service.spec.task.container.mounts):
        return
    name = service.spec.annotations.name
    for task in view.store.tasks.by("service", service.id):
        is_recent = abs(view.now - seconds(task.status.applied_at)) < LISTED_FOR
        if is_recent and task.holds_lease and task.status.CAUSE_LEASE_EXPIRED in causes_of(task.status):
            node = view.store.nodes.get(task.node_id)
            where = node_name(node) if node is not None else "its node"
            text = f"a task of service {name} was killed: {where} could not renew its lease"
            cause = DOWN.id_of(node) if node is not None else ""
            fix = offer(f"flota service ps --no-trunc {shell_words(name)}")
            yield LEASE_EXPIRED.problem(service, text, fix, part=task.id, cause=cause)
