"""What to type instead of a command or an option of Docker, Compose or kubectl. Pure.

A hint never makes the other spelling work. Keys list their alternatives with `|`.
"""

import re
from collections.abc import Mapping, Sequence
from itertools import pairwise

import click

from flota.stacks.default_files import SUFFIXES

_DEPLOY = "flota stack deploy -c FILE STACK"
_DRAIN = "flota node update --availability drain NODE"
_AVAILABILITY = {
    "drain": _DRAIN,
    "cordon": "flota node update --availability pause NODE",
    "uncordon|undrain|activate": "flota node update --availability active NODE",
}
_IN_TASKS = {"exec|shell|sh|ssh": "flota exec -it SERVICE sh", "stats": "flota stats"}
_JOINING = {"init": "flota swarm init", "join": "flota swarm join --token TOKEN MANAGER", "leave": "flota swarm leave"}
_PRUNE = "flota image prune, flota volume prune or flota network prune"

# By group.
COMMANDS: Mapping[str, Mapping[str, str]] = {
    "": {
        "ps": "flota service ps SERVICE, or flota task ls for all tasks",
        "container|containers|pod|pods|tasks": "flota task ls",
        "ls|list|get": "flota service ls, flota stack ls, flota task ls or flota node ls",
        "deploy|up|apply|compose": _DEPLOY,
        "down": "flota stack rm STACK",
        "rm|remove|delete": "flota service rm SERVICE, or flota stack rm STACK",
        "inspect|describe": "flota service inspect --pretty SERVICE, or flota node inspect --pretty NODE",
        "create": "flota service create --name NAME IMAGE",
        "scale": "flota service scale SERVICE=REPLICAS",
        "start|stop|restart|update|rollback|explain|history|pause": "flota service {word} SERVICE",
        "rollout": "flota service restart, flota service rollback or flota service history",
        "build|pull|push|tag|load|save|import": "flota image {word}",
        "rmi": "flota image rm IMAGE",
        "images|services|stacks|nodes|volumes|networks|secrets|configs|routes|users|contexts": "flota {singular} ls",
        "kill|top": "flota task {word} TASK",
        "port-forward": "flota forward TASK PORT",
        "prune": _PRUNE,
        "df": "flota system df",
        "restore": "flota backup restore, flota volume backup restore or flota recover",
        "problems|health|cluster-info": "flota status",
        "ui": "flota dashboard",
        **_AVAILABILITY,
        "shell|sh|ssh": "flota exec -it SERVICE sh",
        **_JOINING,
    },
    "node": {
        "label": "flota node update --label-add KEY=VALUE NODE",
        "pause": _AVAILABILITY["cordon"],
        **_AVAILABILITY,
        **_JOINING,
    },
    "service": {"kill|top": "flota task {word} TASK", "deploy": _DEPLOY, **_IN_TASKS},
    "task": {"restart|stop|rm": "flota task kill TASK, or flota service {word} SERVICE", **_IN_TASKS},
    "stack": {
        "create|update|apply": _DEPLOY,
        "restart|stop|start|scale": "flota service {word}, with the names that flota stack services STACK lists",
        "build": "flota stack deploy --build -c FILE STACK",
        "inspect|describe|show": "flota stack services STACK, or flota stack export STACK",
        **_IN_TASKS,
    },
    "swarm": {"status|info|inspect": "flota status", "ls|list|nodes": "flota node ls"},
    "network": {
        "connect": "flota service update --network-add NETWORK SERVICE",
        "disconnect": "flota service update --network-rm NETWORK SERVICE",
    },
    "route": {
        "add|create": "flota service update --route-add HOST SERVICE",
        "rm|remove|delete": "flota service update --route-rm HOST SERVICE",
    },
    "secret": {"update|edit": "a new secret, and flota service update --secret-rm OLD --secret-add NEW SERVICE"},
    "config": {
        "update|edit": "a new config, and flota service update --config-rm OLD --config-add NEW SERVICE",
        "use-context|get-contexts": "flota context use NAME, or flota context ls",
    },
    "volume": {"restore": "flota volume backup restore"},
    "system": {"prune": _PRUNE, "info|events": "flota {word}"},
    "problem": {"ls|list": "flota status --all"},
}
# In any group: the first of these commands that it has.
_SYNONYMS = {
    "delete|del|destroy": "rm",
    "describe|show|get|info|cat": "inspect ls",
    "add|new|create": "create add init",
    "edit|set": "update",
    "status|tasks|ps": "ps ls",
    "switch": "use",
    "undo": "rollback",
    "validate|check": "lint",
}
# In any command: the first of these options that it has, or has with -add.
_OPTIONS = {
    "-v|--volume": ["--mount source=VOLUME,target=/PATH (for a directory: type=bind,source=/DIR,target=/PATH)"],
    "--tmpfs": ["--mount type=tmpfs,target=/PATH"],
    "-f|--file|--filename": ["--compose-file FILE (or -c FILE)"],
    "-e|--env|--environment": ["--env KEY=VALUE", "--env-file FILE"],
    "-p|--ports|--expose": ["--publish PUBLISHED:TARGET"],
    "-l|--selector": ["--label KEY=VALUE", "--filter label=KEY=VALUE"],
    "-m|--memory": ["--limit-memory SIZE"],
    "--cpus|--cpu": ["--limit-cpu CPUS"],
    "--restart": ["--restart-condition any|on-failure|none"],
    "--net|--link": ["--network NETWORK"],
    "--add-host": ["--host NAME:ADDRESS"],
    "--node": ["--constraint node.hostname==NODE"],
    "--scale": ["--replicas N"],
    "--rm": ["--mode replicated-job"],
    "-i|--interactive": ["--stdin"],
    "-o|--output|--json": ["--format json"],
    "-y|--yes": ["--force"],
    "--drain": ["--availability drain"],
    "--remove-orphans": ["--prune"],
}
# By a pattern of commands, for options that have no counterpart there.
_OTHER_WAYS = {
    "run": {"-p|--publish|--name|--restart|--network|--image": "flota service create --name NAME IMAGE for an image"},
    "service create": {"--image": "the image as an argument: flota service create --name NAME IMAGE"},
    "service update": {"--name|--mode": "a new service, as a name and a mode cannot change: flota service create"},
    "service scale": {"--replicas": "flota service scale SERVICE=REPLICAS"},
    "stack deploy": {"-p|--project-name|--name|-n|--namespace": _DEPLOY},
    "stack (rm|down)": {"-v|--volumes": "flota volume rm VOLUME afterwards: a stack's volumes are kept"},
    "(secret|config) create": {"--from-literal|--from-file|--file|-f": "{path} NAME FILE (- is standard input)"},
    r"\w+ (ls|ps)": {
        "-a|--all|-A|--all-namespaces": "the command without it: everything is listed",
        "-n|--namespace|--stack": "flota stack services STACK, or flota stack ps STACK",
        "-w|--watch": "watch {path}, or flota events",
    },
    r"\w+ rm": {"-f|--force|-y|--yes": "the command without it"},
    ".+": {"-H|--host|--context": "it before the command: flota {word} VALUE COMMAND"},
}


def instead_of(error: click.UsageError, arguments: Sequence[str]) -> str:
    """Return what to use instead of the command line that caused the error, or ""."""
    if error.ctx is None:
        return ""
    if isinstance(error, click.NoSuchCommand):
        word = error.command_name
        return _with_noun_first(error.ctx, word, arguments) or _instead_of_command(error.ctx, word)
    if isinstance(error, click.NoSuchOption):
        return _instead_of_option(error.ctx, error.option_name)
    is_missing = isinstance(error, click.MissingParameter) and isinstance(error.param, click.Argument)
    return _instead_of_arguments(error.ctx, arguments) if is_missing or "extra argument" in error.message else ""


def _with_noun_first(ctx: click.Context, verb: str, arguments: Sequence[str]) -> str:
    """Return the command for kubectl's word order, such as `create network`, or ""."""
    noun = dict(pairwise(arguments)).get(verb, "")
    name = noun.removesuffix("s")
    group = ctx.command.get_command(ctx, name) if isinstance(ctx.command, click.Group) else None
    if not isinstance(group, click.Group):
        return ""
    inner = click.Context(group, ctx, name)
    if verb in ("get", "show") and noun != name:
        verb = "ls"
    return f"{inner.command_path} {verb}" if group.get_command(inner, verb) else _instead_of_command(inner, verb)


def _instead_of_command(ctx: click.Context, word: str) -> str:
    """Return what to use instead of an unknown command, or ""."""
    path = ctx.command_path
    if word == "help":
        return f"{path} --help, or {path} COMMAND --help"
    if hint := _look_up(COMMANDS.get(path.partition(" ")[2], {}), word):
        return hint.format(word=word, singular=word.removesuffix("s"))
    known = ctx.command.list_commands(ctx) if isinstance(ctx.command, click.Group) else []
    return next((f"{path} {name}" for name in _look_up(_SYNONYMS, word).split() if name in known), "")


def _instead_of_option(ctx: click.Context, word: str) -> str:
    """Return what to use instead of an unknown option, or ""."""
    known = {name for option in ctx.command.params for name in option.opts}
    if f"{word}-add" in known:
        return f"{word}-add, or {word}-rm"
    if word.removesuffix("-add") in known:
        return word.removesuffix("-add")
    for hint in (hint for words, hints in _OPTIONS.items() if word in words.split("|") for hint in hints):
        flag, space, value = hint.partition(" ")
        for name in (flag, f"{flag}-add"):
            if name in known:
                return name + space + value
    for pattern, hints in _OTHER_WAYS.items():
        if re.fullmatch(f"flota {pattern}", ctx.command_path) and (hint := _look_up(hints, word)):
            return hint.format(word=word, path=ctx.command_path)
    return ""


def _instead_of_arguments(ctx: click.Context, arguments: Sequence[str]) -> str:
    """Return how to call a command that got too few or too many arguments."""
    pieces = ctx.command.collect_usage_pieces(ctx)
    reads_compose = any("--compose-file" in option.opts for option in ctx.command.params)
    if reads_compose and (file := next((word for word in arguments if word.endswith(SUFFIXES)), "")):
        return " ".join([ctx.command_path, "-c", file, *pieces[1:]])
    usage = " ".join([ctx.command_path, *pieces])
    examples = getattr(ctx.command, "examples", ())
    return f"{usage}{'.' * (not usage.endswith('.'))} For example: {examples[0]}" if examples else usage


def _look_up(table: Mapping[str, str], word: str) -> str:
    return next((hint for words, hint in table.items() if word in words.split("|")), "")
