"""Rewords the messages of the managers and of the client library for a page. Pure.

Those messages are written for the command line. A page names its own button or checkbox instead, or else the key of the
Compose file. A user's value and a program's output that a message quotes stay as they are.
"""

import re

from flota.client.text.lines import LOG_HEADING
from flota.specs.messages.diagnostics import BEFORE_OUTPUT

_PRUNE = "the checkbox “Remove what the file no longer names”"
_PHRASES = {
    "--prune removes it": f"{_PRUNE} removes it",
    "deploy with --prune, which": f"deploy with {_PRUNE}, which",
    "--prune would delete": f"{_PRUNE} would delete",
    "to run that one: --image": "to run that one, set the image to",
    "a new user needs a role (--role)": "use “Invite” to add a user",
    "leave out role and stacks, or change them with flota user update": "use “Invite again” or “Change” in that row",
    "is stopped: run flota service start": "is stopped: press “Start”",
    "restore it without --in-place": "restore it “Into a new volume”",
    "say which with --node": "only the command line can choose among them",
    "--node chooses among": "only the command line can choose among",
    "a share needs a base: --reserve-cpu or --limit-cpu": "a share needs a base: cpus under deploy.resources",
    "such as --canary 10%:2m": "in x-flota.canary",
    "need a maximum: --replicas-max": "need a maximum: x-flota.replicas_max",
    "scaling to zero needs --sleep-after": "scaling to zero needs x-flota.sleep_after",
    "--target-cpu or --target-requests": "x-flota.target_cpu or x-flota.target_requests",
    "change --replicas-min or --replicas-max, or end that with --replicas-max 0": (
        "change or remove x-flota.replicas_min and x-flota.replicas_max in its Compose file, "
        "or use flota service update"
    ),
    "add it with --secret or under secrets:": "add it under secrets:",
    "in its Compose file, or --restart-condition none": "in its Compose file",
    "(--replicas-max-per-node 1)": "under deploy.placement",
    "(enable_ipv6: true, or --ipv6)": "(enable_ipv6: true)",
    "networks with IPv6 (--ipv6)": "networks with enable_ipv6",
    "choose some with --profile": "remove the profiles of those that should run",
    "choose one with --profile": "remove its profiles",
    "choose one with --node": "only the command line can choose among them",
    "--lost-after starts it": "the setting lost_after starts it",
    "its own --lost-after": "its own setting lost_after",
    "--wait-for-ports": "the setting wait_for_ports",
    "with --health-start-period": "with a start_period",
    "--update-monitor 0": "a monitor time of 0",
    "the default of --replicas-max-per-node": "the default of max_replicas_per_node",
    "the target port of --publish": "the published port's target",
    "the port of --route": "the route's port",
    "does not have --allow-downtime": "does not have the setting allow_downtime",
}
# The commands that have a button. In a message, each is followed by the name of its stack.
_BUTTONS = {"stack promote": "Promote", "stack abort": "Abort", "stack rollback": "Roll back", "stack sync": "Sync now"}
_COMMAND = rf"(?:run: )?flota (?P<command>{'|'.join(_BUTTONS)}) [\w-]+"
# A value as `repr` writes it, a command's output, and a task's log.
_QUOTED = rf"""(?<!\w)(?P<mark>['"])(?:\\.|[^\\\n])*?(?P=mark)|(?:{BEFORE_OUTPUT}).*|{LOG_HEADING}(?:\n  .*)*"""
_PART = re.compile("|".join([_QUOTED, _COMMAND, *map(re.escape, _PHRASES)]))


def for_page(message: str) -> str:
    """Return the message with the page's words in place of flags and commands."""
    return _PART.sub(_reworded, message)


def _reworded(part: re.Match[str]) -> str:
    if part["command"]:
        return f"press “{_BUTTONS[part['command']]}” on the stack's page"
    return _PHRASES.get(part[0], part[0])
