"""The kinds of node conditions (conditions.py), and how the leader lists each as a problem."""

from enum import StrEnum
from typing import NamedTuple, Self


class Listing(NamedTuple):
    """A condition's problem. `text` takes {subject} and {cause}; `fix` takes {node} and the first {subject}."""

    topic: str
    text: str
    fix: str
    # Markdown for the reference page.
    meaning: str
    remedy: str = ""
    is_critical: bool = False


class Code(StrEnum):
    """Each value except FILE_SYSTEM_FULL is also the code of a problem. Never rename or reuse one."""

    listing: Listing | None

    def __new__(cls, value: str, listing: Listing | None = None) -> Self:
        code = str.__new__(cls, value)
        code._value_, code.listing = value, listing
        return code

    # These have rules of their own in manager/problems/rules/.
    PATH_LOSS = "data-path-loss"
    BALANCER_LOSS = "load-balancer-loss"
    PROXY_DOWN = "proxy-down"
    DISK_FULL = "node-disk-full"
    FILE_SYSTEM_FULL = "file-system-full"
    NAME_SERVER_DOWN = "name-server-down"
    ROUTE_FAILING = "route-failing"
    TASK_NOT_ACCEPTING = "task-not-accepting"
    TASK_OOM_KILLS = "task-oom-kills"
    TAKE_OVER_UNFINISHED = "take-over-unfinished"

    NETWORK_NOT_APPLIED = "network-not-applied", Listing(
        "network",
        "cannot apply {subject}: {cause}",
        "on {node}: journalctl -u flota; check its kernel settings and other firewalls",
        meaning="A node's kernel keeps refusing a route, a neighbour entry, a firewall rule, a tunnel or an address. "
        "The node applies everything else, and keeps retrying.",
        is_critical=True,
    )  # fmt: skip
    COMPONENT_FAILING = "node-component-failing", Listing(
        "node",
        "{subject} keeps failing: {cause}",
        "on {node}: journalctl -u flota",
        meaning="A background loop or a child process of a node keeps failing, or a write to its disk does. The "
        "leader also uses this code for a fault that a node reports and the leader's release does not know.",
    )  # fmt: skip
    CERTIFICATE_NOT_RENEWED = "node-certificate-not-renewed", Listing(
        "certificate",
        "{subject}: {cause}",
        "on {node}: journalctl -u flota; remove the cause, and the node tries again",
        meaning="A node keeps failing to renew or store its certificate, or one of its ports presents a certificate "
        "with less than 5 % of its lifetime left. Other nodes refuse the node once the certificate has expired.",
        remedy="Check the node's log, disk and clock. If a port presents an old certificate, restart flota there.",
    )  # fmt: skip
    IMAGE_TRANSFER_STALLED = "image-transfer-stalled", Listing(
        "node",
        "the transfer of image {subject} is stalled: {cause}",
        "check TCP port 7946 between the nodes, and the image's registry; to try it on {node}: flota image "
        "pull {subject}",
        meaning="A node is getting an image from a registry or from other nodes, and no data has arrived for over "
        "30 seconds. Tasks that need the image cannot start there.",
        remedy="Check the registry and its mirrors, or the [ports between nodes](configuration.md#ports).",
    )  # fmt: skip
    BUILD_STALLED = "build-stalled", Listing(
        "deploy",
        "the build of {subject} is stalled: {cause}",
        "interrupt the command that builds it; or to end all builds on {node}: systemctl restart flota",
        meaning="An image build, also that of a followed stack, has printed nothing for ten minutes.",
        remedy="Interrupt a build that hangs. Make a slow step print its progress.",
    )  # fmt: skip
    TASK_STUCK = "task-stuck", Listing(
        "node",
        "task {subject} is stuck: {cause}",
        "flota task inspect {subject}; repair the storage that it mounts, or drain and reboot {node}",
        meaning="A task [cannot be killed](failures.md#a-task-cannot-be-killed), or its container cannot be removed. "
        "The usual cause is a network share or a disk that hangs.",
    )  # fmt: skip
    LOG_SET_ASIDE = "manager-log-set-aside", Listing(
        "node",
        "the swarm may lack changes from its former log {subject}: {cause}",
        "repeat any missing changes; then on {node}: rm -r {subject}",
        meaning="A manager has stopped using its Raft log, which conflicts with the other managers' logs. That "
        "usually happens after the [restore of a snapshot](restore-a-snapshot.md#three-managers). The swarm lacks the "
        "changes that only that log holds.",
    )  # fmt: skip
    MANAGER_HUNG = "manager-hung", Listing(
        "node",
        "{subject} was restarted: {cause}",
        "on {node}: journalctl -u flota",
        meaning="A manager was restarted because it was stuck in a computation. The problem is listed for an hour.",
        remedy="This is a defect of flota. Report it with the stack that `journalctl -u flota` on the node shows, "
        "and do not repeat the request that preceded it.",
    )  # fmt: skip
    CLOCK_SKEW = "clock-skew", Listing(
        "node",
        "its clock is {cause} the leader's",
        "on {node} and the leader: timedatectl set-ntp true",
        meaning="A node's clock differs from the leader's by more than 2 seconds. If all other nodes have this "
        "problem, the leader's clock is the wrong one.",
        remedy="Synchronize the clocks of all nodes: run `timedatectl set-ntp true`, or install chrony.",
    )  # fmt: skip
    LOGS_NOT_SHIPPED = "logs-not-shipped", Listing(
        "node",
        "cannot ship logs to {subject}: {cause}",
        "on {node}: journalctl -u flota --grep 'log collector'; start the log collector",
        meaning="A node cannot deliver log lines to a collector, so they [wait on its "
        "disk](logs.md#waiting-and-dropped-lines).",
    )  # fmt: skip
    LOGS_DROPPED = "logs-dropped", Listing(
        "node",
        "dropped logs of {subject}: {cause}",
        "on {node}: journalctl -u flota --grep 'dropped lines'; correct the log options or the collector's limits",
        meaning="Within the last minute, a node has dropped log lines: their collector refused them, or they no "
        "longer fitted on the node's disk.",
        remedy="Correct the service's labels or the collector's limits, or keep more files with `--log-opt max-file`.",
    )  # fmt: skip
    DISK_READ_ONLY = "node-disk-read-only", Listing(
        "disk",
        "the disk at {subject} is read-only: {cause}",
        "if dmesg shows no I/O error on {node}: mount -o remount,rw {subject}",
        meaning="A file system that flota writes to is read-only. The kernel does that after an I/O error.",
        remedy="If `dmesg` shows an I/O error, promote the copies of the node's volumes, and drain it. Otherwise "
        "mount the file system writable again.",
        is_critical=True,
    )  # fmt: skip
    SECOND_WRITER = "docker-second-writer", Listing(
        "copies",
        "Docker's container {subject} writes to {cause}",
        "on {node}: docker update --restart no {subject} && docker stop {subject}; then check the data",
        meaning="A running container of Docker may write to a folder to which a task on that machine may write too. "
        "Two database servers on one folder lose committed data. The problem is only advice if the container mounts "
        "only a part of a folder that was not [taken over](take-over.md). flota asks only the Docker at "
        "`/run/docker.sock`, and ignores mounts of directories above the folder.",
        remedy="Stop Docker's container and whatever has started it, and check the data. If both are meant to "
        "share the folder, mount it read-only in one of them, or acknowledge the problem.",
        is_critical=True,
    )  # fmt: skip
    FIREWALL_DROPS = "node-firewall-drops", Listing(
        "network",
        "firewall chain {subject} drops forwarded packets: {cause}",
        """on {node}: nft insert rule {subject} 'iifname "fl-*" accept' && nft insert rule {subject} 'oifname """
        """"fl-*" accept'; add the same rules to /etc/nftables.conf""",
        meaning="An nftables chain of another program drops the connections that a node forwards to its tasks, so "
        "routes and published ports do not answer there. A chain that admits some addresses or ports is not "
        "reported.",
        remedy="Run the printed command, and add the same rules to `/etc/nftables.conf`.",
        is_critical=True,
    )  # fmt: skip
    CONNECTION_TABLE_FULL = "node-connection-table-full", Listing(
        "network",
        "its connection tracking table (conntrack) is nearly full: {cause}",
        "on {node}: sysctl -w net.netfilter.nf_conntrack_max=$((2 * $(sysctl -n net.netfilter.nf_conntrack_max)))",
        meaning="A node's connection tracking table is 90 % full. When it is full, the kernel drops new connections.",
        remedy="[Enlarge the table](host.md#the-connection-table), or have clients reuse their connections.",
    )  # fmt: skip
