"""Problems that nodes report themselves, as conditions in their descriptions (flota/base/conditions.py).

A node lists a condition only once it has persisted, so these codes need no delay of their own.
"""

from collections.abc import Iterable, Sequence
from typing import NamedTuple

from flota.base import conditions
from flota.manager.problems.model import ADVICE, CRITICAL, WARNING, Code, Findings, View, each_node
from flota.specs.messages.command_lines import shell_words
from flota.specs.nodes.node_names import node_name
from flota.v1.objects_pb2 import Node, NodeCondition
from flota.v1.types_pb2 import NodeState

_READ_LOG = "journalctl -u flota"
# The maximum number of conditions quoted per node and code. The rest are only counted.
_MAX_QUOTED = 2

NETWORK_NOT_APPLIED = Code(
    conditions.Code.NETWORK_NOT_APPLIED.value,
    "network",
    CRITICAL,
    meaning="A node's kernel has refused a route, a neighbour entry, a firewall rule, a tunnel or an address for over "
    "15 seconds. The node applies everything else, and keeps retrying.",
    remedy="The text has the kernel's reason. Run `flota doctor` on the node, which checks kernel modules, settings "
    "and other firewalls.",
)
COMPONENT_FAILING = Code(
    conditions.Code.COMPONENT_FAILING.value,
    "node",
    WARNING,
    meaning="A component of a node keeps failing: a background loop, a child process such as the manager or the "
    "dashboard, or a write to its disk. The problem ends up to 90 seconds after the last failure. A condition that a "
    "node of a newer release reports, and that the leader does not know, also has this code.",
    remedy=f"Remove the cause that the text names. `{_READ_LOG}` on the node has the details.",
)
CERTIFICATE_NOT_RENEWED = Code(
    conditions.Code.CERTIFICATE_NOT_RENEWED.value,
    "certificate",
    WARNING,
    meaning="A node keeps failing to renew or store its certificate, or one of its ports presents a certificate with "
    "less than 5 % of its lifetime left. Other nodes refuse it once that has expired.",
    remedy="Read the node's log, and check its disk and clock. The node keeps trying. If a port presents an old "
    "certificate, restart flota there; tasks keep running.",
)
SECOND_WRITER = Code(
    conditions.Code.SECOND_WRITER.value,
    "copies",
    CRITICAL,
    meaning="A running container of Docker may write to a folder to which a task on that machine may write too. Two "
    "database servers on one folder lose committed data. If the container mounts only a part of the task's folder, the "
    "problem is advice, unless that folder's data was [taken over](take-over.md) from Docker. A mount of a directory "
    "above the folder does not count. A node asks the Docker at `/run/docker.sock` every 20 seconds.",
    remedy="Stop Docker's container and whatever has started it, and check the data. If both are meant to share the "
    "folder, mount it read-only in one of them, or acknowledge the problem.",
)
TASK_STUCK = Code(
    conditions.Code.TASK_STUCK.value,
    "node",
    WARNING,
    meaning="A task's processes do not end after SIGKILL, or its container cannot be removed. The usual cause is a "
    "network share or a disk that hangs.",
    remedy="Repair the storage that the task uses. If that is not possible, drain the node and reboot it.",
)
BUILD_STALLED = Code(
    conditions.Code.BUILD_STALLED.value,
    "deploy",
    WARNING,
    meaning="An image build has printed nothing for ten minutes. This includes the builds of stacks that follow a "
    "repository.",
    remedy="Read the build's last output to find the step that hangs, and interrupt the command. If the step is only "
    "slow, make it print its progress.",
)
IMAGE_TRANSFER_STALLED = Code(
    conditions.Code.IMAGE_TRANSFER_STALLED.value,
    "node",
    WARNING,
    meaning="A node is getting an image from a registry or from other nodes, and no data has arrived for over 30 "
    "seconds. Tasks that need the image cannot start there.",
    remedy="Check the registry and its mirrors. For an image that only nodes have, check that they reach each other on "
    "TCP port 7946. The node keeps trying, and continues where it stopped.",
)
LOG_SET_ASIDE = Code(
    conditions.Code.LOG_SET_ASIDE.value,
    "node",
    WARNING,
    meaning="A manager has given up a log that conflicts with the others', usually because a disk snapshot was "
    "restored. The swarm lacks the changes that only the former log holds.",
    remedy="Check services, secrets and users, and repeat the missing changes by hand. Then remove the former log.",
)
MANAGER_HUNG = Code(
    conditions.Code.MANAGER_HUNG.value,
    "node",
    WARNING,
    meaning="A manager was restarted, because its event loop had used 30 seconds of processor time without turning. "
    "A paused machine or a slow disk does not cause this. The problem ends after an hour.",
    remedy=f"This is a defect of flota. Report it with the stack that `{_READ_LOG}` on the node shows, and do not "
    "repeat the request that preceded it.",
)
CLOCK_SKEW = Code(
    conditions.Code.CLOCK_SKEW.value,
    "node",
    WARNING,
    meaning="A node's clock differs from the leader's by more than 2 seconds. If all other nodes have this problem, "
    "the leader's clock is the wrong one.",
    remedy="Synchronize the clocks of all nodes: run `timedatectl set-ntp true`, or install chrony.",
)
LOGS_NOT_SHIPPED = Code(
    conditions.Code.LOGS_NOT_SHIPPED.value,
    "node",
    WARNING,
    meaning="A node cannot deliver log lines to a log collector. It buffers them on its disk, up to a limit.",
    remedy="Start the collector, or correct its address with `flota service update --log-opt`.",
)
LOGS_DROPPED = Code(
    conditions.Code.LOGS_DROPPED.value,
    "node",
    WARNING,
    meaning="Within the last minute, a node has dropped log lines: their collector refused them, or they no longer "
    "fitted on the node's disk.",
    remedy="The text has the reason. Correct the service's labels or the collector's limits. If files were deleted, "
    "keep more of them with `--log-opt max-file`.",
)
DISK_READ_ONLY = Code(
    conditions.Code.DISK_READ_ONLY.value,
    "disk",
    CRITICAL,
    meaning="A file system that flota writes to is read-only. The kernel does that after an I/O error.",
    remedy="Read `dmesg` on the node. After an I/O error, promote the copies of its volumes, drain it and check the "
    "disk. The drain moves the volumes that have no copy. Otherwise mount the file system writable again.",
)
FIREWALL_DROPS = Code(
    conditions.Code.FIREWALL_DROPS.value,
    "network",
    CRITICAL,
    meaning="An nftables chain of another program drops the connections that a node forwards to its tasks, so routes "
    "and published ports do not answer there. A chain that admits some addresses or ports is not reported.",
    remedy="Accept the interfaces `fl-*` with the command that the problem prints, and add the same rules to "
    "`/etc/nftables.conf`.",
)
CONNECTION_TABLE_FULL = Code(
    conditions.Code.CONNECTION_TABLE_FULL.value,
    "network",
    WARNING,
    meaning="A node's connection tracking table is 90 % full. When it is full, the kernel drops new connections. The "
    "problem ends below 80 %.",
    remedy="Raise the sysctl `net.netfilter.nf_conntrack_max`, also in `/etc/sysctl.d`, or have clients reuse their "
    "connections.",
)
# The conditions that other rules report.
_ELSEWHERE = {
    conditions.Code.BALANCER_LOSS,
    conditions.Code.DISK_FULL,
    conditions.Code.FILE_SYSTEM_FULL,
    conditions.Code.NAME_SERVER_DOWN,
    conditions.Code.PATH_LOSS,
    conditions.Code.PROXY_DOWN,
    conditions.Code.ROUTE_FAILING,
    conditions.Code.TAKE_OVER_UNFINISHED,
    conditions.Code.TASK_NOT_ACCEPTING,
    conditions.Code.TASK_OOM_KILLS,
}


class _Wording(NamedTuple):
    """Message templates. `text` takes {subject} and {cause}; `fix` takes {node} and the first condition's {subject}."""

    code: Code
    text: str
    fix: str
    # If set, the conditions are a separate problem with this name, which is only advice.
    advice: str = ""


_UNKNOWN = _Wording(COMPONENT_FAILING, "{subject} keeps failing: {cause}", f"on {{node}}: {_READ_LOG}")
_NESTED_WRITER = _Wording(
    SECOND_WRITER,
    "Docker's container {subject} writes to {cause}",
    "if both write the same files, stop one of them; otherwise mount the folder read-only, or acknowledge the problem",
    advice="nested",
)
_WORDINGS = {
    wording.code.name: wording
    for wording in (
        _UNKNOWN,
        _Wording(
            NETWORK_NOT_APPLIED,
            "cannot apply {subject}: {cause}",
            f"on {{node}}: {_READ_LOG}; check its kernel settings and other firewalls",
        ),
        _Wording(
            CERTIFICATE_NOT_RENEWED,
            "{subject}: {cause}",
            "on {node}: journalctl -u flota; remove the cause, and the node tries again",
        ),
        _Wording(
            SECOND_WRITER,
            "Docker's container {subject} writes to {cause}",
            "on {node}: docker update --restart no {subject} && docker stop {subject}; then check the data",
        ),
        _Wording(
            TASK_STUCK,
            "task {subject} is stuck: {cause}",
            "flota task inspect {subject}; repair the storage that it mounts, or drain and reboot {node}",
        ),
        _Wording(
            BUILD_STALLED,
            "the build of {subject} is stalled: {cause}",
            "interrupt the command that builds it; or to end all builds on {node}: systemctl restart flota",
        ),
        _Wording(
            IMAGE_TRANSFER_STALLED,
            "the transfer of image {subject} is stalled: {cause}",
            "check TCP port 7946 between the nodes, and the image's registry; to try it on {node}: "
            "flota image pull {subject}",
        ),
        _Wording(
            LOG_SET_ASIDE,
            "the swarm may lack changes from its former log {subject}: {cause}",
            "repeat any missing changes; then on {node}: rm -r {subject}",
        ),
        _Wording(MANAGER_HUNG, "{subject} was restarted: {cause}", f"on {{node}}: {_READ_LOG}"),
        _Wording(CLOCK_SKEW, "its clock is {cause} the leader's", "on {node} and the leader: timedatectl set-ntp true"),
        _Wording(
            LOGS_NOT_SHIPPED,
            "cannot ship logs to {subject}: {cause}",
            "on {node}: journalctl -u flota --grep 'log collector'; start the log collector",
        ),
        _Wording(
            LOGS_DROPPED,
            "dropped logs of {subject}: {cause}",
            "on {node}: journalctl -u flota --grep 'dropped lines'; correct the log options or the collector's limits",
        ),
        _Wording(
            DISK_READ_ONLY,
            "the disk at {subject} is read-only: {cause}",
            "if dmesg shows no I/O error on {node}: mount -o remount,rw {subject}",
        ),
        _Wording(
            FIREWALL_DROPS,
            "firewall chain {subject} drops forwarded packets: {cause}",
            """on {node}: nft insert rule {subject} 'iifname "fl-*" accept' && """
            """nft insert rule {subject} 'oifname "fl-*" accept'; add the same rules to /etc/nftables.conf""",
        ),
        _Wording(
            CONNECTION_TABLE_FULL,
            "its connection tracking table (conntrack) is nearly full: {cause}",
            "on {node}: sysctl -w net.netfilter.nf_conntrack_max=$((2 * $(sysctl -n net.netfilter.nf_conntrack_max)))",
        ),
    )
}


@each_node
def reported_conditions(view: View, node: Node) -> Findings:
    """Yield one problem per condition code, however many subjects have it."""
    by_wording: dict[_Wording, list[NodeCondition]] = {}
    for condition in node.description.conditions:
        if condition.code not in _ELSEWHERE:
            by_wording.setdefault(_wording_of(condition), []).append(condition)
    name = node_name(node)
    for wording, found in by_wording.items():
        if node.status.state == NodeState.NODE_STATE_READY:
            text = f"node {name}: {'; '.join(_sentences(wording, found))}"
            fix = wording.fix.format(node=name, subject=shell_words(found[0].subject))
            severity = ADVICE if wording.advice else None
            episode = _episode(wording, found)
            yield wording.code.problem(node, text, fix, part=wording.advice, severity=severity, episode=episode)
        elif node.status.state != NodeState.NODE_STATE_DOWN:
            yield wording.code.undecided(node, wording.advice)


def _wording_of(condition: NodeCondition) -> _Wording:
    if condition.code == SECOND_WRITER.name and condition.degraded:
        return _NESTED_WRITER
    return _WORDINGS.get(condition.code, _UNKNOWN)


def _episode(wording: _Wording, found: Sequence[NodeCondition]) -> str:
    """Return the key that identifies one occurrence of the problem: the names of its subjects, or "".

    Components fail independently, so an alert or acknowledgement for one must not cover the others. The same holds for
    Docker's containers.
    """
    is_by_subject = wording.code in (COMPONENT_FAILING, SECOND_WRITER)
    return ", ".join(sorted(one.subject for one in found)) if is_by_subject else ""


def _sentences(wording: _Wording, found: Sequence[NodeCondition]) -> Iterable[str]:
    for condition in found[:_MAX_QUOTED]:
        subject = condition.subject if condition.code in _WORDINGS else f"{condition.subject} ({condition.code})"
        yield wording.text.format(subject=subject, cause=condition.cause)
    if len(found) > _MAX_QUOTED:
        yield f"and {len(found) - _MAX_QUOTED} more"
