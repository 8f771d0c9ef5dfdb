"""Adds the next step to an error that names only its cause. Pure.

The managers' errors also reach Docker's clients and the dashboard, so the commands for them are added here.
"""

import re

_KIND = "(service|stack|task|node|network|secret|config|volume|image|user|backup target)"
_NO_FILE = "No such file or directory"
# Patterns of the command and of the error's end, and the step. The first row that matches applies.
_STEPS = (
    (
        "run",
        r"no such [\w ]+: \S+|no command: .*",
        "To start an image instead of a service's task: flota service create IMAGE",
    ),
    ("service (create|update)", r"no such (secret|config): (\S+)", r"To create it: flota \1 create \2 FILE"),
    ("service (create|update)", r"network (\S+) not found", r"To create it: flota network create \1"),
    (".*", rf"(?:no such (?:task or )?|nothing found in ){_KIND}[\w, ]*: \S+", r"To list them: flota \1 ls"),
    (".*", rf"\b{_KIND} \S+ not found", r"To list them: flota \1 ls"),
    (".*", r"service name '(\S+)' is taken by service \w+", r"Choose another name, or use: flota service update \1"),
    (".*", rf"{_KIND} name '(\S+)' is taken by \w+ \w+", r"Choose another name, or remove it first: flota \1 rm \2"),
    ("network rm", "network ingress is in use by .*", "Remove the published ports first"),
    (
        ".* rm",
        r"(secret|config|network) (\S+) is in use by services? ([\w-]+)[\w, -]*",
        r"To detach it: flota service update --\1-rm \2 \3",
    ),
    (".*", r"is already in use by service \S+ in \w+ mode", "Publish another port; those in use: flota service ls"),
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
    (
        "node rm",
        r"node (\S+) is \w+, not down: .* use force",
        r"That is: flota node update --availability drain \1, or as a last resort: flota node rm --force \1",
    ),
    ("node rm", r"node (\S+) is a manager .* demote it to worker first", r"That is: flota node demote \1"),
    (".*", "demote the last manager of the swarm", "Make another manager first: flota node promote NODE"),
    ("swarm join", "invalid join token: .*", "To see the command, run on a manager: flota swarm join-token worker"),
    ("(secret|config) create", _NO_FILE, "Name a file, or pipe the value in and name -"),
    ("stack .*", f"cannot read it: {_NO_FILE}", "Check the path, which starts at the current directory"),
    (
        "exec",
        r"executable file .* not found in \$PATH.*",
        "Try sh, or use the programs of another image: flota debug --image IMAGE TASK",
    ),
    (".*", r"service (\S+) has no running task(?!.*flota ).*", r"To see its tasks: flota service ps \1"),
    (".*", r"may change only the stacks? .*", "Ask an admin to do it, or for access"),
    (".*", r"needs the role \w+", "Ask an admin to do it, or for that role"),
)


def with_next_step(error: str, command: str) -> str:
    """Return a line of an error, with the next step if one is known. `command` is such as "service create"."""
    for commands, ending, step in _STEPS:
        if re.fullmatch(commands, command) and (match := re.search(f"(?:{ending})$", error)):
            return f"{error}. {match.expand(step)}"
    return error
