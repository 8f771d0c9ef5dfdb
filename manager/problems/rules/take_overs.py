"""The problem of a Compose project that neither Docker nor flota runs.

worker/cluster/take_overs.py reports Docker's side.
"""

from flota.base import conditions
from flota.integrations.take_over_journal import LAST_COPY
from flota.manager.problems.model import CRITICAL, Code, Findings, View, each_node
from flota.specs.messages.command_lines import shell_words
from flota.specs.nodes.node_names import node_name
from flota.v1.objects_pb2 import Node
from flota.v1.types_pb2 import NodeState

TAKE_OVER_UNFINISHED = Code(
    conditions.Code.TAKE_OVER_UNFINISHED.value,
    "deploy",
    CRITICAL,
    meaning="A take-over or hand-back was killed or has failed, so neither Docker nor flota runs the project. Or the "
    "stack was deployed before all data was copied, and may lack Docker's newest writes.",
    remedy="[Repeat the command, or hand the project back](take-over.md#failures). If you have given the project up, "
    "remove `take-overs/STACK.json` from the node's state directory.",
)


@each_node
def unfinished_take_overs(view: View, node: Node) -> Findings:
    """Yield a problem for each such project. After the last copy, the leader deploys a stack without the command."""
    name = node_name(node)
    for condition in node.description.conditions:
        project = condition.subject
        if condition.code != TAKE_OVER_UNFINISHED.name:
            continue
        is_deployed = any(view.store.services.by("stack", project))
        if is_deployed and condition.cause != LAST_COPY:
            continue
        if node.status.state == NodeState.NODE_STATE_READY:
            state = "may run on outdated data" if is_deployed else "is down"
            text = f"project {project} {state}: its {condition.cause} on node {name} is unfinished"
            ways = "choose whose data to keep" if is_deployed else "repeat that command, or return to Docker"
            fix = f"{ways}, on {name}: flota stack hand-back {shell_words(project)}"
            yield TAKE_OVER_UNFINISHED.problem(node, text, fix, part=project)
        elif node.status.state != NodeState.NODE_STATE_DOWN:
            yield TAKE_OVER_UNFINISHED.undecided(node, project)
