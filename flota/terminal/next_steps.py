"""Adds the next step to an error that names only its cause. Pure.

The managers' errors also reach Docker's clients and the dashboard, so the commands for them are added here.
"""

import re

from flota.client.text.lines import reason_and_names
from flota.specs.messages.command_lines import shell_words
from flota.specs.messages.error_reasons import Reason

_LISTED = "service|stack|task|node|network|secret|config|volume|image|user|backup target"
_NO_FILE = "No such file or directory"
_RUN_IMAGE = "To start an image instead of a service's task: flota service create IMAGE"
_REMOVE_NODE = "flota node update --availability drain {name}, or as a last resort: flota node rm --force {name}"
# A pattern of the command, the error's reason, a pattern of the object's kind, and the step. The first match applies.
_STEPS = (
    ("run", Reason.NOT_FOUND, "service|task|image", _RUN_IMAGE),
    ("run", Reason.NO_COMMAND, "", _RUN_IMAGE),
    ("service (create|update)", Reason.NOT_FOUND, "secret|config", "To create it: flota {kind} create {name} FILE"),
    ("service (create|update)", Reason.NOT_FOUND, "network", "To create it: flota network create {name}"),
    (".*", Reason.NOT_FOUND, _LISTED, "To list them: flota {kind} ls"),
    (".*", Reason.NAME_TAKEN, "service", "Choose another name, or use: flota service update {name}"),
    (".*", Reason.NAME_TAKEN, _LISTED, "Choose another name, or remove it first: flota {kind} rm {name}"),
    ("network rm", Reason.INGRESS_IN_USE, "", "Remove the published ports first"),
    (
        ".* rm",
        Reason.IN_USE,
        "secret|config|network",
        "To detach it: flota service update --{kind}-rm {name} {service}",
    ),
    (".*", Reason.PORT_TAKEN, "", "Publish another port; those in use: flota service ls"),
    ("node rm", Reason.NODE_NOT_DOWN, "", f"That is: {_REMOVE_NODE}"),
    ("node rm", Reason.NODE_IS_MANAGER, "", "That is: flota node demote {name}"),
    (".*", Reason.LAST_MANAGER, "", "Make another manager first: flota node promote NODE"),
    ("swarm join", Reason.INVALID_TOKEN, "", "To see the command, run on a manager: flota swarm join-token worker"),
    (".*", Reason.NO_RUNNING_TASK, "", "To see its tasks: flota service ps {name}"),
    (".*", Reason.OTHER_STACK, "", "Ask an admin to do it, or for access"),
    (".*", Reason.ROLE_NEEDED, "", "Ask an admin to do it, or for that role"),
)
# Errors without a reason: those of other programs, of a value's syntax, and of a new service's tasks.
# Patterns of the command and of the error's end, and the step.
_STEPS_BY_TEXT = (
    (".*", r"invalid memory \w+ '?(\d{1,4})'?: at least .*", r"A number without a unit means bytes: write \1M"),
    (".*", r"invalid --mount.* must be key=value", "For example: source=data,target=/data"),
    (".*", r"invalid subnet '([\d.]+)': a prefix length .*", r"For example: \1/24"),
    (
        "service create",
        r"\(copy it there with its content.*",
        "If the service needs no existing files, create the directory on a node",
    ),
    (
        "service create",
        r"service (\S+) does not converge: .* the program to run, ('[^' ]+ [^']*'), is not in the image.*",
        r"Quotes make the command one word. To split it: flota service update --args \2 \1",
    ),
    ("stack .*", r"a list is needed, not the text ('[^'…]*')", r"Write it in brackets: [\1]"),
    (
        "stack .*",
        r"(environment|labels|args)\[\d+\]: a text is needed, not a mapping",
        "Write - KEY=VALUE, or KEY: VALUE without the dash",
    ),
    ("service create", r"service (\S+) does not converge: [^;]*", r"Correct it with: flota service update OPTIONS \1"),
    ("(secret|config) create", _NO_FILE, "Name a file, or pipe the value in and name -"),
    ("stack .*", f"cannot read it: {_NO_FILE}", "Check the path, which starts at the current directory"),
    (
        "exec",
        r"executable file `(/usr)?(/bin/)?sh` not found.*",
        "The image has no shell. Use the shell of another image: flota debug --image busybox TASK",
    ),
    (
        "exec",
        r"executable file .* not found in \$PATH.*",
        "Try sh, or use the programs of another image: flota debug --image IMAGE TASK",
    ),
)


def with_next_step(error: str, command: str) -> str:
    """Return a line of an error, with the next step if one is known. `command` is such as "service create"."""
    reason, names = reason_and_names(error)
    if reason is Reason.NO_RUNNING_TASK and "flota " in error.partition(f" {names.get('name')} ")[2]:
        # The task's error, which the line quotes, has a command of its own.
        return error
    for commands, known, kinds, step in _STEPS:
        if reason is known and re.fullmatch(commands, command) and re.fullmatch(kinds, names.get("kind", "")):
            words = {key: shell_words(name) for key, name in names.items()}
            return f"{error}. {step.format_map({'name': 'NAME', **words})}"
    for commands, ending, step in _STEPS_BY_TEXT:
        if re.fullmatch(commands, command) and (match := re.search(f"(?:{ending})$", error)):
            return f"{error}. {match.expand(step)}"
    return error
