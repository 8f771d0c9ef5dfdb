"""Turns the commands that a problem offers into buttons, if the dashboard has the same action and the user may take it.

The leader decides which commands apply, and authorizes each action again.
"""

import shlex
from collections.abc import Iterator, Mapping
from typing import NamedTuple

from flota.dashboard.access.rights import Rights
from flota.dashboard.page_wording import for_page
from flota.dashboard.rendering.pages import segment
from flota.dashboard.state.cluster import Watched
from flota.specs.messages.diagnostics import Diagnostic
from flota.specs.nodes.node_names import node_name
from flota.specs.task_states import is_wanted
from flota.v1.objects_pb2 import Node
from flota.v1.problems_pb2 import Problem
from flota.v1.types_pb2 import NodeState


class Remedy(NamedTuple):
    """A button that posts `fields` to `url` after `question` is confirmed. With neither of them it is a link.

    A button has no question if its action always asks (questions.py). With `warns`, the question follows the
    action's warnings.
    """

    label: str
    url: str
    question: str = ""
    fields: Mapping[str, str] | None = None
    warns: bool = False


def remedies(problem: Problem, cluster: Watched, rights: Rights) -> list[Remedy]:
    """Return the buttons for a problem, in the order of its fix."""
    if form := _form_for(problem, rights):
        return [form]
    return [button for line in problem.commands.lines for button in _buttons(line, problem, cluster, rights)]


def fix_in_words(problem: Problem, cluster: Watched, rights: Rights, path: str) -> str:
    """Return a problem's fix for the page at `path`. It names the buttons in place of their commands."""
    if (form := _form_for(problem, rights)) and form.url != path:
        return f"press “{form.label}”"

    def button(line: str) -> str:
        if shlex.split(line)[1:2] == ["logs"] and not rights.read_logs(problem.stack):
            return "ask an admin for its logs"
        found = list(_buttons(line, problem, cluster, rights))
        if any(one.url == path and not one.question and one.fields is None for one in found):
            return "see this page"
        return f"press {' and '.join(f'“{one.label}”' for one in found)}" if found else ""

    return for_page(Diagnostic.read(problem.diagnostic, problem.fix), button)


def _form_for(problem: Problem, rights: Rights) -> Remedy | None:
    """Return the link to a form, for a fix whose command has placeholders and is therefore not offered."""
    match problem.code:
        case "no-notifier" if rights.admin:
            return Remedy("Add a notifier", "/notifications")
        case "volume-unprotected" if rights.change(problem.stack):
            return Remedy("Plan backups", "/resources/volumes")
    return None


def _buttons(line: str, problem: Problem, cluster: Watched, rights: Rights) -> Iterator[Remedy]:
    command = shlex.split(line)[1:]
    yield from _for_viewers(command, cluster, rights.read_logs(problem.stack))
    if rights.change(problem.stack):
        yield from _for_services(command, problem.name, cluster)
        yield from _for_stacks(command)
        yield from _for_backups(command, problem, cluster, rights)
    if rights.admin:
        yield from _for_nodes(command, cluster)
        yield from _for_admins(command, cluster)


def _for_viewers(command: list[str], cluster: Watched, may_read_logs: bool) -> Iterator[Remedy]:
    match command:
        case ["logs", name] if may_read_logs:
            yield Remedy("Show logs", f"/services/{segment(name)}/logs")
        case ["service", "ps" | "explain", *options, name]:
            unplaced = filter(is_wanted, cluster.tables.on_node.get("", {}).values())
            if "--nodes" in options or any(task.service_annotations.name == name for task in unplaced):
                yield Remedy("Show placement", f"/services/{segment(name)}/placement")
            else:
                yield Remedy("Show tasks", f"/services/{segment(name)}")


def _for_services(command: list[str], name: str, cluster: Watched) -> Iterator[Remedy]:
    url = f"/services/{segment(name)}"
    if command == ["service", "scale", f"{name}=1"]:
        yield Remedy("Scale to 1", f"{url}/scale", f"Scale {name} to 1 replica?", {"replicas": "1"}, warns=True)
    if command[-1:] != [name]:
        return
    match command[:-1]:
        case ["service", "restart"] | ["service", "update", "--force"]:
            yield Remedy("Restart", f"{url}/restart", f"Replace all tasks of {name}?", warns=True)
        case ["service", "stop"]:
            yield Remedy("Stop", f"{url}/stop", f"Stop all tasks of {name}?", warns=True)
        case ["service", "run"]:
            yield Remedy("Run again", f"{url}/run", f"Run {name} now?")
        case ["service", "resume"]:
            yield Remedy("Resume the update", f"{url}/resume", f"Resume the update of {name}?")
        case ["service", "rollback"]:
            yield Remedy("Roll back", f"{url}/rollback", fields={"revision": "0"})
        case ["service", "update", "--limit-memory", _]:
            yield Remedy("Change the limit", f"{url}/change")
        case ["service", "promote"]:
            for service in cluster.tables.services.values():
                if service.spec.annotations.name == name:
                    question = f"Replace all tasks of {name} with the new version?"
                    yield Remedy("Promote", f"{url}/promote", question, {"attempt": str(service.gate.attempt)})


def _for_stacks(command: list[str]) -> Iterator[Remedy]:
    match command:
        case ["stack", "sync", name]:
            yield Remedy("Sync now", f"/stacks/{segment(name)}/sync", fields={})
        case ["stack", "promote", name]:
            yield Remedy("Promote", f"/stacks/{segment(name)}/promote", f"Promote the release of stack {name}?")
        case ["stack", "abort", name]:
            yield Remedy("Abort", f"/stacks/{segment(name)}/abort", fields={})


def _for_backups(command: list[str], problem: Problem, cluster: Watched, rights: Rights) -> Iterator[Remedy]:
    match command:
        case ["volume", "backup", "create", "--to", target, _] | ["backup", "create", "--to", target]:
            for status in cluster.storage.backups:
                if status.id in problem.id and (status.volume or rights.admin):
                    question = f"Back up {status.volume or 'the swarm'} to {target}?"
                    yield Remedy("Back up now", f"/resources/backups/{status.id}", question)


def _for_nodes(command: list[str], cluster: Watched) -> Iterator[Remedy]:
    def named(*names: str) -> Iterator[Node]:
        for name in names:
            nodes = [node for node in cluster.tables.nodes.values() if name in (node.id, node_name(node))]
            # Hostnames need not be unique.
            if len(nodes) == 1:
                yield nodes[0]

    match command:
        case ["node", "rm", name]:
            for node in named(name):
                yield Remedy(f"Remove {name}", f"/nodes/{node.id}/remove", fields={})
        case ["node", "update", "--availability", "active", name]:
            for node in named(name):
                question = f"Let {name} take tasks again?"
                yield Remedy(f"Activate {name}", f"/nodes/{node.id}/availability", question, {"availability": "active"})
        case ["node", "promote", *names]:
            # All or none: a swarm with two managers is more fragile than one with a single manager.
            ids = [node.id for node in named(*names) if node.status.state == NodeState.NODE_STATE_READY]
            if ids and len(ids) == len(names):
                listed, fields = " and ".join(names), {"role": "manager", "others": " ".join(ids[1:])}
                yield Remedy(f"Promote {listed}", f"/nodes/{ids[0]}/role", fields=fields)
        case ["node", "demote", *names]:
            for node in named(*names):
                name = node_name(node)
                yield Remedy(f"Demote {name}", f"/nodes/{node.id}/role", fields={"role": "worker"})


def _for_admins(command: list[str], cluster: Watched) -> Iterator[Remedy]:
    match command:
        case ["volume", "promote", name]:
            yield Remedy("Promote a copy", f"/resources/volumes/{segment(name)}/promote")
        case ["notify", "test", name]:
            yield Remedy("Send a test", f"/notifications/{segment(name)}/test", f"Send a test message to {name}?")
        case ["user", "invite", name]:
            yield Remedy("Invite again", "/users", f"Create a new invitation for {name}?", {"name": name})
        case ["secret", "rm", name]:
            for secret in cluster.tables.secrets.values():
                if secret.spec.annotations.name == name:
                    url = f"/resources/secrets/{secret.id}/remove"
                    yield Remedy(f"Remove {name}", url, f"Remove {name}? Its content is lost.")
