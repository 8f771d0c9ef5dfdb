"""Command groups that import a command's module only when the command is used.

`flota --help` must not import gRPC, YAML or protobuf messages, so a group stores only each command's module, attribute
and one-line help.
"""

from collections.abc import Callable, Mapping, Sequence
from importlib import import_module
from typing import Any, NamedTuple

import click
lazy from click.shell_completion import CompletionItem

from flota.terminal.output.closed_streams import discard_closed_pipes, ignoring_closed_pipes
from flota.terminal.output.screen import echo
lazy from flota.base.repeated_options import warn_of_repeats
lazy from flota.cli.help.page import help_page

# Docker's aliases for commands; they work, but are not listed. `stack` has more.
ALIASES = {"list": "ls", "remove": "rm"}
# The key in a context's `meta` of the command that runs, such as "service create".
INVOKED = "flota.invoked"


class Lazy(NamedTuple):
    """A command's module, and its line in the list of commands."""

    module: str
    attribute: str
    help: str


class Command(click.Command):
    """A command whose help has examples to copy."""

    def __init__(
        self,
        *args: Any,
        examples: Sequence[str] = (),
        streams: bool | Callable[[Mapping[str, Any]], bool] = False,
        closed_status: int = 0,
        **kwargs: Any,
    ) -> None:
        """A command that `streams` may print without end, so it ends with `closed_status` when its output is closed.

        `streams` may be a function of the command's parameters.
        """
        super().__init__(*args, **kwargs)
        self.examples = list(examples)
        self.streams = streams
        self.closed_status = closed_status

    def invoke(self, ctx: click.Context) -> Any:
        """Run the command. Unless it streams, a closed output changes neither its work nor its exit status."""
        if not (self.streams(ctx.params) if callable(self.streams) else self.streams):
            with ignoring_closed_pipes():
                return super().invoke(ctx)
        try:
            return super().invoke(ctx)
        except BrokenPipeError:
            discard_closed_pipes()
            raise click.exceptions.Exit(self.closed_status) from None

    def parse_args(self, ctx: click.Context, args: list[str]) -> list[str]:
        """Read the arguments; flags may be written --flag=true and --flag=false, as Docker's may."""
        ctx.meta[INVOKED] = ctx.command_path.partition(" ")[2]
        plain = _plain_flags(self, ctx, args)
        try:
            rest = super().parse_args(ctx, list(plain))
        except click.UsageError as error:
            # Click's parser does not say in which command an option lacks its value.
            error.ctx = error.ctx or ctx
            raise
        _warn_of_repeats(self, ctx, plain)
        return rest

    def get_help(self, ctx: click.Context) -> str:
        return help_page(ctx, self.examples)


def _plain_flags(command: click.Command, ctx: click.Context, args: list[str]) -> list[str]:
    """Rewrite --flag=true to --flag and --flag=false to --no-flag. The container's arguments are left unchanged."""
    options = {name: option for option in command.params if isinstance(option, click.Option) for name in option.opts}
    plain: list[str] = []
    rest = iter(args)
    for arg in rest:
        name, equals, value = arg.partition("=")
        option = options.get(name)
        if arg == "--" or (not arg.startswith("-") and not ctx.allow_interspersed_args):
            plain.append(arg)
            break
        if option is None:
            plain.append(arg)
        elif not option.is_flag:
            plain += [arg] if equals else [arg, *([following] if (following := next(rest, None)) is not None else [])]
        elif not equals or value.lower() not in ("true", "false", "1", "0"):
            plain.append(arg)
        elif value.lower() in ("true", "1"):
            plain.append(name)
        elif option.secondary_opts:
            plain.append(option.secondary_opts[0])
        elif not ctx.resilient_parsing and any(word in option.opts for word in plain):
            echo(f"Warning: {arg} does not undo the {name} before it", err=True)
    return plain + list(rest)


def _warn_of_repeats(command: click.Command, ctx: click.Context, args: list[str]) -> None:
    if sum(arg.startswith("-") for arg in args) > 1:
        warn_of_repeats(command, ctx, args)


class Group(click.Group):
    """A group of commands that are imported when they are needed."""

    command_class = Command

    def __init__(
        self,
        *args: Any,
        lazy: Mapping[str, Lazy] | None = None,
        hidden_lazy: Mapping[str, Lazy] | None = None,
        aliases: Mapping[str, str] | None = None,
        **kwargs: Any,
    ) -> None:
        super().__init__(*args, **kwargs)
        self.lazy = dict(lazy or {})
        self._hidden_lazy = dict(hidden_lazy or {})
        self.aliases = ALIASES | dict(aliases or {})

    def parse_args(self, ctx: click.Context, args: list[str]) -> list[str]:
        """Read the options before the name of the command."""
        rest = super().parse_args(ctx, list(args))
        _warn_of_repeats(self, ctx, args)
        return rest

    def list_commands(self, ctx: click.Context) -> list[str]:
        """All names, in the order they were given."""
        return [*self.lazy, *self.commands]

    def get_command(self, ctx: click.Context, cmd_name: str) -> click.Command | None:
        """Import the command `cmd_name`; None when there is no such command."""
        if cmd_name not in self.lazy and cmd_name not in self.commands:
            cmd_name = self.aliases.get(cmd_name, cmd_name)
        entry = self.lazy.get(cmd_name) or self._hidden_lazy.get(cmd_name)
        if entry is None:
            return super().get_command(ctx, cmd_name)
        command = getattr(import_module(entry.module), entry.attribute)
        assert isinstance(command, click.Command)
        return command

    def resolve_command(
        self, ctx: click.Context, args: list[str]
    ) -> tuple[str | None, click.Command | None, list[str]]:
        """Find the command at the start of `args`. Raises NoSuchCommand with similar names."""
        if args and not args[0].startswith("-") and self.get_command(ctx, args[0]) is None:
            raise click.exceptions.NoSuchCommand(args[0], possibilities=self.list_commands(ctx), ctx=ctx)
        return super().resolve_command(ctx, args)

    def shell_complete(self, ctx: click.Context, incomplete: str) -> list[CompletionItem]:
        """Names of commands for the shell, without importing the lazy ones."""
        return [
            *(CompletionItem(name, help=text) for name, text in self._rows() if name.startswith(incomplete)),
            *click.Command.shell_complete(self, ctx, incomplete),
        ]

    def _rows(self) -> list[tuple[str, str]]:
        """Name and one line for each command that is not hidden."""
        rows = [(name, entry.help) for name, entry in self.lazy.items()]
        return rows + [
            (name, command.get_short_help_str(80)) for name, command in self.commands.items() if not command.hidden
        ]

    def get_help(self, ctx: click.Context) -> str:
        """List the commands without importing the lazy ones."""
        return help_page(ctx, commands=self._rows())


Group.group_class = Group
