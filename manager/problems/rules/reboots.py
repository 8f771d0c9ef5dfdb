"""Problems of nodes that require a reboot, or whose reboot has failed."""

from flota.manager.problems.model import ADVICE, CRITICAL, Code, Findings, View, each_node
from flota.specs.messages.command_lines import shell_words
from flota.specs.messages.diagnostics import Wording, read_field
from flota.specs.nodes.node_names import node_name
from flota.specs.nodes.reboots import has_booted, is_pending
from flota.v1.objects_pb2 import Node
from flota.v1.reboots_pb2 import NodeReboot
from flota.v1.types_pb2 import NodeState

REBOOT_REQUIRED = Code(
    "reboot-required",
    "node",
    ADVICE,
    meaning="A node [requires a reboot](reboots.md). The problem says why its last reboot was skipped, or did not "
    "help.",
)
REBOOT_FAILED = Code(
    "reboot-failed",
    "node",
    CRITICAL,
    meaning="A [rolling reboot](reboots.md#failures) has stopped at a node. No other node is rebooted until that one "
    "is back or removed.",
    remedy="`flota node reboot NODE` tries again, and `flota node reboot --cancel NODE` skips the node.",
)


@each_node
def reboots(view: View, node: Node) -> Findings:
    name, reboot = node_name(node), node.reboot
    message = read_field(reboot, "message")
    if reboot.phase == NodeReboot.PHASE_FAILED:
        text: Wording = f"the reboot of node {name} has failed, and no other node is rebooted: " + message
        is_up = node.status.state == NodeState.NODE_STATE_READY
        first = "remove the cause" if is_up else "start the machine"
        if is_up and not has_booted(node):
            yield REBOOT_FAILED.problem(node, text, f"{first}; flota node reboot {shell_words(name)}")
        else:
            yield REBOOT_FAILED.problem(
                node, text, f"{first}; to go on without it: flota node reboot --cancel {shell_words(name)}"
            )
    elif node.description.reboot_required and not is_pending(node):
        text, fix = f"node {name} requires a reboot", f"flota node reboot {shell_words(name)}"
        if reboot.flag_survived:
            text, fix = f"{text} again right after one", f"on {name}: cat /run/reboot-required.pkgs"
        elif reboot.phase == NodeReboot.PHASE_SKIPPED and not has_booted(node):
            text = f"{text}, and was skipped: " + message
        yield REBOOT_REQUIRED.problem(node, text, fix)
