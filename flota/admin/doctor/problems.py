"""Shows the leader's list of problems as findings of `doctor`."""

from flota.admin.doctor.result import CheckResult, Verdict, ok
from flota.client.problems import list_problems
from flota.specs.messages.problems import FIREWALL_BYPASSED_CODE, FIREWALL_CLOSED_CODE, is_advice, severity_word
from flota.specs.nodes.node_names import node_name
from flota.terminal.output.problems import acknowledgement_line
from flota.v1.control_pb2 import ListNodesRequest
from flota.v1.objects_pb2 import ManagerStatus
from flota.v1.problems_pb2 import Problem
from flota.v1.types_pb2 import NodeRole, NodeState
lazy from flota.terminal.session import Session

# Maps the first word of a problem code to a report area. Other codes use their topic as the area.
_AREAS = {
    "node": "nodes",
    "manager": "managers",
    "service": "services",
    "volume": "volumes",
    "firewall": "firewall",
    "backup": "backups",
    "floating": "floating addresses",
    **dict.fromkeys(("route", "proxy", "certificate"), "reverse proxy"),
}


async def swarm_problems(session: Session) -> list[CheckResult]:
    """Return findings for the nodes, the managers and each listed problem. Raises gRPC's error."""
    nodes = (await session.control.ListNodes(ListNodesRequest())).nodes
    managers = [node.manager_status for node in nodes if node.role == NodeRole.NODE_ROLE_MANAGER]
    found = []
    if all(node.status.state == NodeState.NODE_STATE_READY for node in nodes):
        found.append(ok("nodes", f"{len(nodes)} ready"))
    if all(one.reachability == ManagerStatus.REACHABILITY_REACHABLE for one in managers):
        found.append(ok("managers", f"{len(managers)} of {len(managers)} managers reachable"))
    for node in nodes:
        if milliseconds := node.manager_status.round_trip_ms:
            found.append(ok("managers", f"a round trip to {node_name(node)} takes {milliseconds} ms"))
    return [*found, *map(finding_of, await list_problems(session))]


def finding_of(problem: Problem) -> CheckResult:
    area = _AREAS.get(problem.code.partition("-")[0], problem.topic)
    acknowledged = acknowledgement_line(problem)
    text = f"{problem.text} ({acknowledged})" if acknowledged else problem.text
    return CheckResult(area, _verdict(problem), text, problem.fix, code=problem.code)


def _verdict(problem: Problem) -> Verdict:
    # A denied port alerts nobody, but it has not passed the check either.
    if problem.code in (FIREWALL_BYPASSED_CODE, FIREWALL_CLOSED_CODE) and not problem.HasField("acknowledgement"):
        return "warning"
    if is_advice(problem):
        return "ok"
    # A service that is still starting is expected to have missing tasks.
    is_expected = problem.HasField("acknowledgement") or (problem.pending and problem.kind == "service")
    return "failure" if severity_word(problem) == "critical" and not is_expected else "warning"
