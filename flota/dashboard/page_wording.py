"""Words the steps of a message for a page: it names its own button or checkbox, or a key of the Compose file. Pure."""

import re
import shlex
from collections.abc import Callable

from flota.specs.findings import Finding
from flota.specs.messages.diagnostics import BEFORE_OUTPUT, Diagnostic, Step, Wording

# The button for `flota KIND VERB NAME`, on the page of that object.
_BUTTONS = {
    "stack": {"promote": "Promote", "abort": "Abort", "rollback": "Roll back", "sync": "Sync now", "rm": "Remove"},
    "service": {
        "start": "Start",
        "stop": "Stop",
        "restart": "Restart",
        "run": "Run now",
        "rm": "Remove",
        "rollback": "Roll back",
        "resume": "Resume the update",
        "promote": "Promote the canary",
    },
    "secret": {"rm": "Remove"},
    "config": {"rm": "Remove"},
    "volume": {"promote": "Promote a copy"},
}
# The other kinds have their buttons in a list.
_WITH_PAGE = ("stack", "service")
# What a page says in place of a step that needs a flag.
_INSTEAD_OF_STEP = {
    "--role": "use “Invite” to add a user",
    "--stack": "use “Invite again” or “Change” in that row",
    "--in-place": "restore it “Into a new volume”",
    "--node": "only the command line can choose among them",
    "--git-secret": "chosen under “Login”",
    "--prune": "the checkbox “Remove what the file no longer names”",
}
# Backticks stay in a value as `repr` writes it, and in a program's output.
_LITERAL = rf"""(?<!\w)(?P<mark>['"])(?:\\.|[^\\\n])*?(?P=mark)|(?:{BEFORE_OUTPUT}).*"""
_TOKEN = re.compile(rf"{_LITERAL}|(?<!`)`(?P<code>[^`\n]+)`")


def button_of(command: str) -> str:
    """Return how to run a command on its object's page, or "" if that has no button for it."""
    match shlex.split(command):
        case ["flota", kind, verb, _] if verb in _BUTTONS.get(kind, ()):
            place = f"on the {kind}'s page" if kind in _WITH_PAGE else f"in the list of {kind}s"
            return f"press “{_BUTTONS[kind][verb]}” {place}"
    return ""


def for_page(message: Wording, button: Callable[[str], str] = button_of) -> str:
    """Return the message with the page's controls. `button` words a command, or returns "" to keep it."""
    record = message.whole if isinstance(message, Finding) else Diagnostic.of(message)
    text = record.before_output + record.output if record.output else _plain(record.text)
    return text + "".join(_plain(step.words) + _control(step, button) for step in record.steps)


def _control(step: Step, button: Callable[[str], str]) -> str:
    if step.command:
        return button(step.command) or _plain(step.typed)
    if step.action:
        return _name_of_control(step.action) or _plain(step.typed)
    return _INSTEAD_OF_STEP.get(step.flag, step.typed) if step.flag else step.in_file


def _name_of_control(action: str) -> str:
    match action.split():
        case [kind, "ls"]:
            return f"the list of {kind}s"
        case [kind, verb] if verb in _BUTTONS.get(kind, ()):
            return f"the {kind}'s button “{_BUTTONS[kind][verb]}”"
    return ""


def _plain(text: str) -> str:
    """Replace backticks by quotation marks."""
    return _TOKEN.sub(lambda token: token[0] if token["code"] is None else f"“{token['code']}”", text)
