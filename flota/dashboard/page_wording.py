"""Rewords the messages of the managers and of the client library for a page. Pure.

Those messages are written for the command line. A page names its own button or checkbox instead, or else the key of the
Compose file. Only whole phrases are replaced, because a message may quote a user's text.
"""

import re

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
        "change x-flota.replicas_min or x-flota.replicas_max in the Compose file, or remove them"
    ),
    "add it with --secret or under secrets:": "add it under secrets:",
    "in its Compose file, or --restart-condition none": "in its Compose file",
    "(--replicas-max-per-node 1)": "under deploy.placement",
    "(enable_ipv6: true, or --ipv6)": "(enable_ipv6: true)",
    "networks with IPv6 (--ipv6)": "networks with enable_ipv6",
    "choose some with --profile": "remove the profiles of those that should run",
    "choose one with --profile": "remove its profiles",
}
_PHRASE = re.compile("|".join(map(re.escape, _PHRASES)))
# The commands that have a button. In a message, each is followed by the name of its stack.
_BUTTONS = {"stack promote": "Promote", "stack abort": "Abort", "stack rollback": "Roll back", "stack sync": "Sync now"}
_COMMAND = re.compile(rf"(?:run: )?flota ({'|'.join(_BUTTONS)}) [\w-]+")


def for_page(message: str) -> str:
    """Return the message with the page's words in place of flags and commands."""
    message = _PHRASE.sub(lambda found: _PHRASES[found[0]], message)
    return _COMMAND.sub(lambda found: f"press “{_BUTTONS[found[1]]}” on the stack's page", message)
