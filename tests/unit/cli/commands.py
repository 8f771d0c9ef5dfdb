"""The list of all commands."""

from collections.abc import Iterator

import click

from flota.cli.main import COMMANDS, root


def commands(group: click.Group, path: tuple[str, ...] = ()) -> Iterator[tuple[tuple[str, ...], click.Command]]:
    """Yield every command that is not a group, with its path of command names."""
    context = click.Context(group)
    for name in group.list_commands(context):
        command = group.get_command(context, name)
        assert command is not None
        if isinstance(command, click.Group):
            yield from commands(command, (*path, name))
        else:
            yield (*path, name), command


# These commands pass their arguments to another program, which has its own help.
PASSED_ON = ("lab", "daemon")


def _all() -> dict[tuple[str, ...], click.Command]:
    found: dict[tuple[str, ...], click.Command] = {}
    for name in COMMANDS:
        if name in PASSED_ON:
            continue
        try:
            command = root.get_command(click.Context(root), name)
        except ModuleNotFoundError:
            continue
        if isinstance(command, click.Group):
            found |= dict(commands(command, (name,)))
        elif command is not None:
            found[(name,)] = command
    return found


ALL = _all()
