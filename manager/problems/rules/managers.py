"""Problems of the managers' Raft group."""

from flota.base.deadlines import SLOW_WRITE
from flota.manager.problems.model import (
    ADVICE,
    CRITICAL,
    SWARM,
    WARNING,
    Code,
    Findings,
    View,
    whole_swarm,
)
from flota.manager.problems.rules.nodes import is_lost
from flota.specs.messages.command_lines import shell_words
from flota.specs.messages.diagnostics import Wording, offer
from flota.specs.messages.problems import NO_LEADER_CODE, RESTORE_QUORUM
from flota.specs.nodes.manager_count import count_risk
from flota.specs.nodes.node_names import node_name
from flota.specs.nodes.reboots import is_expected_back
from flota.v1.types_pb2 import NodeRole, NodeState

# No rule yields this code: managers and clients add it to their answers (`flota.specs.messages.problems.no_leader`).
NO_LEADER = Code(
    NO_LEADER_CODE,
    "swarm",
    CRITICAL,
    meaning="The managers have no leader or no quorum. Tasks keep running, but nothing can be changed and no task is "
    "replaced. No notification is sent and `flota_problems` is missing, so [watch for this from "
    "outside](notifications.md#heartbeats).",
    remedy=f"{RESTORE_QUORUM.capitalize()}.",
)
UNREACHABLE = Code(
    "manager-unreachable",
    "node",
    CRITICAL,
    meaning="The leader cannot reach a manager, or that manager's disk refuses writes. The swarm tolerates one failure "
    "fewer.",
    remedy="Start flota on that manager, open TCP 2377 between the managers, or free its disk. If the machine is gone, "
    "run `flota node demote NODE` and promote another node.",
    delay=30,
    uninterrupted=True,
    restarts_when_unmuted=True,
)
STALLED = Code(
    "manager-stalled",
    "node",
    CRITICAL,
    meaning="A manager answers the leader but stores no changes, so it does not count towards the quorum.",
    remedy="Usually its disk hangs. Demote it, and promote it again when the disk works.",
    grace=20,
)
DIVERGED = Code(
    "manager-diverged",
    "node",
    CRITICAL,
    meaning="A manager's log conflicts with the leader's and it has not caught up by itself, or its state differs "
    "from that of the other managers.",
    remedy="Demote it, and promote it again once it is a worker; it then gets a new copy of the state. To keep its "
    "present state, first copy its `/var/lib/flota/raft`.",
    grace=20,
)
SLOW_DISK = Code(
    "manager-disk-slow",
    "node",
    WARNING,
    meaning="A write to a manager's Raft log has recently taken a second or more. Changes and elections are slow if "
    "the quorum needs that manager. Running tasks are not affected.",
    delay=120,
)
COUNT = Code(
    "manager-count",
    "swarm",
    ADVICE,
    meaning="A swarm of several nodes has one manager, or an even number. Two managers are worse than one, because "
    "the failure of either stops the swarm.",
    remedy="Promote or demote nodes until there are three or five managers.",
)


@whole_swarm(every=0)
def unavailable_managers(view: View) -> Findings:
    members = view.facts.members()
    voters = [member for member in members if member.voter]
    reachable = sum(member.reachable or member.leader for member in voters)
    risk = f"; {reachable} of {len(voters)} managers reachable"
    risk += ", no other may fail" if reachable == len(voters) // 2 + 1 else ""
    for member in members:
        if (node := view.store.nodes.get(member.node_id)) is None:
            continue
        name = node_name(node)
        if member.diverged:
            text = f"manager {name} has another state than the other managers"
            fix: Wording = offer(f"flota node demote {shell_words(name)}") + "; promote it again once it is a worker"
            yield DIVERGED.problem(node, text, fix)
        elif member.disk_problem:
            text = f"manager {name} takes no part, its disk refuses: {member.disk_problem}{risk}"
            yield UNREACHABLE.problem(node, text, f"on {name}: flota doctor; free or replace that disk")
        elif not (member.reachable or member.leader):
            fix = f"flota doctor; start flota on {name}, and open 2377/tcp between the managers"
            # When a machine returns, its worker connects before its manager does. Restart the delay at that point.
            episode = str(node.status.returned_at.seconds or "")
            problem = UNREACHABLE.problem(node, f"manager {name} is unreachable{risk}", fix, episode=episode)
            # Mute this problem if `node-down` already alerts for the node. A drained manager raises no `node-down`, but
            # still counts towards the quorum, so it is not muted.
            problem.muted = is_lost(node)
            problem.pending = is_expected_back(node)
            yield problem
        elif member.behind:
            # Any progress of the replication or of a snapshot is a new episode, which restarts the grace period.
            text = f"manager {name} answers but stores nothing: it stays {member.behind} changes behind"
            fix = offer(f"flota node demote {shell_words(name)}") + "; check its disk before you promote it again"
            yield STALLED.problem(node, text, fix, episode=str(member.match + member.snapshot_bytes))


@whole_swarm(every=0)
def slow_disks(view: View) -> Findings:
    for member in view.facts.members():
        node = view.store.nodes.get(member.node_id)
        if node is not None and member.reachable and member.write_time >= SLOW_WRITE:
            name = node_name(node)
            text = f"manager {name} has a slow disk: a write took {member.write_time:.1f} s"
            fix = f"on {name}: journalctl -u flota --grep slow; move other load off that disk, or replace it"
            yield SLOW_DISK.problem(node, text, fix)


@whole_swarm("node")
def manager_count(view: View) -> Findings:
    nodes = view.store.nodes
    count = nodes.count("role", NodeRole.NODE_ROLE_MANAGER)
    if not (risk := count_risk(count, len(nodes))):
        return
    text, missing = f"the swarm has {risk}", 2 if count == 1 else 1
    candidates = nodes.by("role", NodeRole.NODE_ROLE_WORKER)
    workers = sorted(node_name(node) for node in candidates if node.status.state != NodeState.NODE_STATE_DOWN)[:missing]
    promote = offer(f"flota node promote {shell_words(*workers)}")
    yield COUNT.problem(SWARM, text, promote if len(workers) == missing else "flota node add --manager HOST")
