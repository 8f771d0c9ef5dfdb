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
}
# What a page says in place of a step that needs a flag.
_INSTEAD_OF_STEP = {
    "--role": "use “Invite” to add a user",
    "--stack": "use “Invite again” or “Change” in that row",
    "--in-place": "restore it “Into a new volume”",
    "--node": "only the command line can choose among them",
}
# Stored texts, such as a task's error or a plan's note, have no record. These are the flags that they name.
_INSTEAD_OF_FLAG = {
    "--prune": "the checkbox “Remove what the file no longer names”",
    "--wait-for-ports": "x-flota.wait_for_ports",
    "--lost-after": "x-flota.lost_after",
    "--allow-downtime": "x-flota.allow_downtime",
    "--health-start-period": "healthcheck.start_period",
    "--update-monitor": "update_config.monitor",
    "--replicas-max-per-node": "max_replicas_per_node",
    "--restart-condition": "restart_policy.condition",
    "--publish": "the published port",
    "--route": "the route",
}
# Likewise, the commands that they name in backticks.
_INSTEAD_OF_COMMAND = {
    "service rm": "the service's button “Remove”",
    "stack sync": "the stack's button “Sync now”",
    "stack rollback": "the stack's button “Roll back”",
    "secret rm": "the secret's button “Remove”",
    "config rm": "the config's button “Remove”",
    "volume promote": "the volume's button “Promote a copy”",
    "volume ls": "the list of volumes",
}
# These stay as they are: a value as `repr` writes it, a program's output, and a command with flags.
_LITERAL = (
    r"""(?<!\w)(?P<mark>['"])(?:\\.|[^\\\n])*?(?P=mark)"""
    rf"|(?:{BEFORE_OUTPUT}).*|\bflota (?:[a-z-]+ ){{1,3}}--[^;)\n]*"
)
_TOKEN = re.compile(rf"{_LITERAL}|(?P<run>\brun )?(?<!`)`(?P<code>[^`\n]+)`|(?:{'|'.join(_INSTEAD_OF_FLAG)})(?![\w-])")


def button_of(command: str) -> str:
    """Return how to run a command on its object's page, or "" if that has no button for it."""
    match shlex.split(command):
        case ["flota", kind, verb, _] if verb in _BUTTONS.get(kind, ()):
            return f"press “{_BUTTONS[kind][verb]}” on the {kind}'s page"
    return ""


def for_page(message: Wording, button: Callable[[str], str] = button_of) -> str:
    """Return the message with the page's controls. `button` words a command, or returns "" to keep it."""
    record = Diagnostic.of(message)
    if isinstance(message, Finding):
        record = message.removesuffix(str(message.diagnostic)) + message.diagnostic
    text = record.before_output + record.output if record.output else _plain(record.text)
    return text + "".join(_plain(step.words) + _control(step, button) for step in record.steps)


def _control(step: Step, button: Callable[[str], str]) -> str:
    if step.command:
        return button(step.command) or _plain(step.typed)
    return _INSTEAD_OF_STEP.get(step.flag, step.typed) if step.flag else step.in_file


def _plain(text: str) -> str:
    """Replace the flags and commands of a text without a record, and its other backticks by quotation marks."""
    return _TOKEN.sub(_instead_of, text)


def _instead_of(token: re.Match[str]) -> str:
    if (code := token["code"]) is None:
        return _INSTEAD_OF_FLAG.get(token[0], token[0])
    command = " ".join(code.removeprefix("flota ").split()[:2])
    # A colon may mark output, which must stay marked.
    if command in _INSTEAD_OF_COMMAND and " --" not in code and ":" not in code:
        return "use " * bool(token["run"]) + _INSTEAD_OF_COMMAND[command]
    return f"{token['run'] or ''}“{code}”"
