"""Warns when a repeated option of `flota` or `flota lab` overrides its earlier value."""

import click


def warn_of_repeats(command: click.Command, ctx: click.Context, args: list[str]) -> None:
    """Warn about each single-value option that was repeated. As in Docker, the last value applies."""
    if ctx.resilient_parsing:
        return
    given = command.make_parser(ctx).parse_args(list(args))[2]
    for option in dict.fromkeys(given):
        if not isinstance(option, click.Option) or option.multiple or given.count(option) < 2:
            continue
        if not option.is_flag or any(name in args for name in option.secondary_opts):
            # Do not quote the values: one may be a password.
            name = "/".join(name for name in (*option.opts, *option.secondary_opts) if name.startswith("--"))
            click.echo(f"Warning: {name} is given {given.count(option)} times; only the last one applies", err=True)
