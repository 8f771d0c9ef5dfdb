"""Adds the next step to an error that names only its cause. Pure.

The managers' errors also reach Docker's clients and the dashboard, so the commands for them are added here.
"""

import re
from collections import defaultdict
from itertools import islice

from flota.specs.messages.command_lines import shell_words
from flota.specs.messages.diagnostics import Diagnostic
from flota.specs.messages.error_reasons import Reason

_LISTED = "service|stack|task|node|network|secret|config|volume|image|user|backup target"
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
    (".*", Reason.TOO_LITTLE_MEMORY, "", "A number without a unit means bytes: write {bytes}M"),
    (".*", Reason.NOT_A_PAIR, "--mount.*", "For example: source=data,target=/data"),
    (".*", Reason.NO_PREFIX_LENGTH, "", "For example: {address}/24"),
    ("stack .*", Reason.NOT_A_LIST, "", "Write it in brackets: [{text}]"),
    ("stack .*", Reason.NOT_A_TEXT, "environment|labels|args", "Write - KEY=VALUE, or KEY: VALUE without the dash"),
    ("stack .*", Reason.NO_SUCH_FILE, "Compose", "Check the path, which starts at the current directory"),
    ("(secret|config) create", Reason.NO_SUCH_FILE, "", "Name a file, or pipe the value in and name -"),
    (
        "service create",
        Reason.NO_BIND_SOURCE,
        "",
        "If the service needs no existing files, create the directory on a node",
    ),
    (
        "service create",
        Reason.UNSPLIT_COMMAND,
        "",
        "Quotes make the command one word. To split it: flota service update --args {program} {name}",
    ),
    ("service create", Reason.NOT_CONVERGING, "", "Correct it with: flota service update OPTIONS {name}"),
)
# The errors of `flota exec` that the container runtime has worded. The first match applies.
_STEPS_OF_RUNTIME = (
    (
        r"executable file `(/usr)?(/bin/)?sh` not found",
        "The image has no shell. Use the shell of another image: flota debug --image busybox TASK",
    ),
    (
        r"executable file .* not found in \$PATH",
        "Try sh, or use the programs of another image: flota debug --image IMAGE TASK",
    ),
)


def with_next_step(error: Diagnostic, command: str) -> str:
    """Return a line of an error, with the next step if one is known. `command` is such as "service create"."""
    line, names = str(error), error.names
    for commands, reason, kinds, step in _STEPS:
        if error.code == reason and re.fullmatch(commands, command) and re.fullmatch(kinds, names.get("kind", "")):
            words = {key: name if key == "text" else shell_words(name) for key, name in names.items()}
            return f"{line}. {step.format_map(defaultdict(lambda: 'NAME', words))}"
    steps = (step for words, step in _STEPS_OF_RUNTIME if command == "exec" and re.search(words, line))
    return ". ".join([line, *islice(steps, 1)])
