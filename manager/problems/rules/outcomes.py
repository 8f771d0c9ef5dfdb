"""Failed requests, connections, name lookups and processes that nodes observe although all tasks are running.

Each problem belongs to the service or server that fails, however many nodes observe it.
"""

from collections.abc import Iterable

from flota.base import conditions
from flota.manager.problems.model import CRITICAL, WARNING, Code, Findings, Subject, View, whole_swarm
from flota.manager.problems.reports import Report, by_service, finding, grouped, observers, some_of
from flota.manager.problems.rules.data_path import PATH_LOSS, path_findings
from flota.manager.problems.rules.deploys import failed_update_id
from flota.manager.problems.rules.routes import backends
from flota.specs.messages.command_lines import shell_words
from flota.specs.messages.diagnostics import offer
from flota.specs.nodes.node_names import node_name
from flota.specs.rollout.lifecycle import is_started_and_wanted
from flota.specs.services.service_tasks import is_idle
from flota.v1.objects_pb2 import Service

ROUTE_FAILING = Code(
    conditions.Code.ROUTE_FAILING.value,
    "route",
    CRITICAL,
    meaning="At least half of an HTTP route's requests through one node keep [failing](alarms.md#failed-requests). "
    "[Short outages add up](alarms.md#short-outages).",
    remedy="Check the service's log, and the route's port and protocol. For long polls, give the route a longer "
    "`timeout=`.",
)
NOT_ACCEPTING = Code(
    conditions.Code.TASK_NOT_ACCEPTING.value,
    "network",
    CRITICAL,
    meaning="A program listens on a published or routed port, but its queue of connections stays full, so new "
    "connections time out. The program hangs or is overloaded.",
    remedy="Replace the tasks, as a health check would. Scale an overloaded service up.",
)
OOM_KILLS = Code(
    conditions.Code.TASK_OOM_KILLS.value,
    "replicas",
    WARNING,
    meaning="The kernel has killed three processes of a task for lack of memory within ten minutes, and the task "
    "still runs. Kills of the main process are reported as `service-crashing` instead.",
    remedy="Raise `--limit-memory`, or `--reserve-memory` if the node is full.",
)
NAME_SERVER_DOWN = Code(
    conditions.Code.NAME_SERVER_DOWN.value,
    "network",
    CRITICAL,
    meaning="A name server to which a node forwards its tasks' queries does not answer, or fails every query. It is a "
    "warning if another server answers instead.",
    remedy="Start the server, or replace it in the node's `/etc/resolv.conf` or the service's `--dns`.",
)


@whole_swarm("node", "service")
def failing_services(view: View) -> Findings:
    hung = set()
    for service, reports in by_service(view, NOT_ACCEPTING.name):
        name = service.spec.annotations.name
        hung.add(service.id)
        text = f"service {name} hangs or is overloaded on {observers(reports)}: {reports[0].condition.cause}"
        yield finding(NOT_ACCEPTING, service, reports, text, offer(f"flota service update --force {shell_words(name)}"))
    for service, reports in by_service(view, ROUTE_FAILING.name):
        # Skip programs that hang or do not listen, because more specific codes report them.
        if service.id not in hung and not is_idle(service) and not any(backends.check(view, service)):
            name, routes = service.spec.annotations.name, some_of(one.condition.subject for one in reports)
            text = f"route {routes} of service {name} fails on {observers(reports)}: {reports[0].condition.cause}"
            fix = offer(f"flota logs {shell_words(name)}")
            cause = _broken_path(view, service, reports) or failed_update_id(view, service)
            yield finding(ROUTE_FAILING, service, reports, text, fix, cause)


def _broken_path(view: View, service: Service, reports: Iterable[Report]) -> str:
    """The id of a `data-path-loss` problem between an observing node and the service's tasks; empty if it has none."""
    hosts = {task.node_id for task in filter(is_started_and_wanted, view.store.tasks.by("service", service.id))}
    for node, _ in reports:
        for one in node.description.conditions:
            if one.code == PATH_LOSS.name and not one.degraded and one.subject in hosts:
                # The path's problem is listed under only one of its two nodes.
                ends = {PATH_LOSS.id_of(end) for end in (node, view.store.nodes.get(one.subject) or node)}
                return next((found.id for found in path_findings(view) if found.id in ends), "")
    return ""


@whole_swarm("node", "service", every=3600)
def oom_kills(view: View) -> Findings:
    for service, reports in by_service(view, OOM_KILLS.name):
        name, limit = service.spec.annotations.name, service.spec.task.resources.limits.memory_bytes
        text = f"service {name} runs out of memory on {observers(reports)}: {reports[0].condition.cause}"
        flag = f"--limit-memory {shell_words(2 * limit >> 20)}M" if limit else "--reserve-memory SIZE"
        if (swap := service.spec.task.resources.memory_swap_bytes) > 0:
            flag += f" --memory-swap {shell_words((swap + limit) >> 20)}M"
        yield finding(OOM_KILLS, service, reports, text, f"flota service update {flag} {shell_words(name)}")


@whole_swarm("node", "service", every=3600)
def name_servers(view: View) -> Findings:
    for address, reports in grouped(view, NAME_SERVER_DOWN.name, lambda one: one.subject).items():
        node, first = reports[0]
        service = view.store.services.get(first.service_id)
        if not first.service_id:
            fix = f"start it, or replace it in this file on {node_name(node)}: cat /etc/resolv.conf"
        elif service is not None and address in service.spec.task.container.dns.nameservers:
            command = f"flota service update --dns-rm {shell_words(address, service.spec.annotations.name)}"
            fix = f"start it, or stop using it: {command}"
        else:
            continue
        text = f"name server {address} does not answer DNS queries from {observers(reports)}: {first.cause}"
        yield finding(NAME_SERVER_DOWN, Subject("address", address), reports, text, fix)
