"""The rule that no deploy serves flota's older data while Docker runs a stack that was handed back. Pure.

The leader enforces it. flota's client asks too, so that it refuses before its uploads and builds.
"""

from collections.abc import Iterable

from flota.specs.messages.command_lines import shell_words
from flota.v1.objects_pb2 import Node
from flota.v1.types_pb2 import NodeRole, NodeState

# Seconds for all nodes together. Each node gives its Docker two.
TIMEOUT = 4.0


def nodes_to_ask(nodes: Iterable[Node], stack: str, *, has_services: bool) -> list[Node]:
    """Return the reachable nodes whose Docker may run the stack."""
    ready = [node for node in nodes if node.status.state == NodeState.NODE_STATE_READY]
    known = [node for node in ready if stack in node.description.handed_back]
    if known or has_services:
        return known
    # A hand-back runs on a manager, whose description shows it only after some seconds.
    return [node for node in ready if node.role == NodeRole.NODE_ROLE_MANAGER]


def refusal(stack: str, node: str) -> str:
    return (
        f"stack {stack} was handed back, and Docker on {node} runs it with newer data than flota has. "
        f"To move it in again, run there: flota stack deploy --take-over {shell_words(stack)}; to deploy on flota's "
        f"older data on purpose, first run there: docker compose -p {shell_words(stack)} stop"
    )
