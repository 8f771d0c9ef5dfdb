"""Options that many commands share."""

import functools
from collections.abc import Callable
from typing import Any, cast

import click

from flota.cli.completion import one_of
from flota.specs.settings.row import Setting
from flota.terminal.failures import BadFlag
lazy from flota.cli.arguments.filters import Filters
lazy from flota.specs.errors import BadValue
lazy from flota.specs.syntax.units import NANO, parse_duration

_CLICK_TYPES = {"INTEGER": int, "FLOAT": float, "FILENAME": click.File()}

# --format for lists.
format_option = click.option(
    "--format",
    "form",
    metavar="FORMAT",
    help="table, table TEMPLATE, json, yaml, or a Go template such as '{{.Name}}'.",
)
# --format for reports other than lists: text, or data for programs.
data_format_option = click.option("--format", "form", type=click.Choice(["json", "yaml"]), help="Print JSON or YAML.")
# --format for inspect.
inspect_format_option = click.option(
    "-f", "--format", "form", metavar="FORMAT", help="json, yaml, or a Go template such as '{{.Spec.Name}}'."
)
# --format for the result of commands that change something.
result_format_option = click.option(
    "--format",
    "form",
    metavar="FORMAT",
    help="Format of the result: json, yaml, or a Go template such as '{{.ID}}'.",
)


def pretty_option[F: Callable[..., Any]](function: F) -> F:
    """--pretty for inspect. As in Docker, `--format pretty` means the same."""

    @functools.wraps(function)
    def with_pretty(*arguments: Any, form: str | None, pretty: bool, **options: Any) -> Any:
        is_named = form == "pretty"
        return function(*arguments, form=None if is_named else form, pretty=pretty or is_named, **options)

    option = click.option("--pretty", is_flag=True, help="Print a readable summary instead of JSON.")
    return option(cast(F, with_pretty))


def filter_option[F: Callable[..., Any]](*keys: str, short: bool = True, **attributes: Any) -> Callable[[F], F]:
    """--filter with the supported keys. `short` adds -f, which prune commands use for --force instead."""
    return click.option(
        *(["-f"] if short else []),
        "--filter",
        "filters",
        multiple=True,
        metavar="KEY=VALUE",
        help=f"Filter by {', '.join(keys)}.",
        shell_complete=one_of([f"{key}=" for key in keys]),
        **attributes,
    )


def row_filter_option[F: Callable[..., Any]](*keys: str) -> Callable[[F], F]:
    """--filter for a table's own fields. The command receives a Filters object, and applies it with `Filters.rows`."""

    def parse(ctx: click.Context, param: click.Parameter, texts: tuple[str, ...]) -> object:
        return Filters(texts, keys)

    return filter_option(*keys, callback=parse)


def quiet_option[F: Callable[..., Any]](text: str = "Print only IDs.") -> Callable[[F], F]:
    return click.option("-q", "--quiet", is_flag=True, help=text)


no_trunc_option = click.option("--no-trunc", is_flag=True, help="Do not shorten IDs, images and messages.")
no_resolve_option = click.option("--no-resolve", is_flag=True, help="Print IDs instead of names.")
detach_option = click.option(
    "-d", "--detach/--no-detach", default=False, help="Return at once instead of waiting for the tasks."
)


def _seconds(ctx: click.Context, param: click.Parameter, text: str) -> float | None:
    try:
        return (parse_duration(text) / NANO) or None
    except BadValue as error:
        raise BadFlag(error.of("--timeout")) from None


# --timeout for commands that wait. The value is the seconds allowed without progress, or None for no limit.
timeout_option = click.option(
    "--timeout",
    "stall_timeout",
    default="10m",
    show_default=True,
    metavar="DURATION",
    callback=_seconds,
    help="Stop waiting after this time without progress (0s = never).",
)
# --timeout for waits that cannot measure progress. The value is for `interrupts.wait_limit`.
wait_limit_option = click.option(
    "--timeout",
    "limit",
    default="0s",
    metavar="DURATION",
    callback=_seconds,
    help="Stop waiting after this time (default: never).",
)


def refused_option[F: Callable[..., Any]](name: str, why: str, is_flag: bool = False) -> Callable[[F], F]:
    """A Docker flag that flota does not support. The error gives the reason, instead of "no such option"."""

    def refuse(ctx: click.Context, param: click.Parameter, value: object) -> None:
        if value:
            raise BadFlag(f"{name} is not supported: {why}")

    return click.option(
        name, is_flag=is_flag, expose_value=False, callback=refuse, help=f"Not supported: {why}.", hidden=True
    )


def setting_option[F: Callable[..., Any]](
    setting: Setting, *, negatable: bool = True, complete: Callable[..., Any] | None = None
) -> Callable[[F], F]:
    """Return the click option for a Setting. A `negatable` switch also gets --no-NAME (or --NAME for --no-NAME)."""
    *short, name = setting.flag.split()
    if not setting.value:
        off = f"--{name.removeprefix('--no-')}" if name.startswith("--no-") else f"--no-{name.removeprefix('--')}"
        names = f"{name}/{off}" if negatable else name
        return click.option(*short, names, is_flag=True, default=None, help=setting.help)
    return click.option(
        *short,
        name,
        type=_CLICK_TYPES.get(setting.value),
        multiple=setting.repeated,
        metavar=setting.value,
        help=setting.help,
        shell_complete=complete or (one_of(setting.choices) if len(setting.choices) > 1 else None),
    )


def all_of[F: Callable[..., Any]](*decorators: Callable[[F], F]) -> Callable[[F], F]:
    """One decorator that applies several; --help shows their options in this order."""

    def decorate(function: F) -> F:
        for decorator in reversed(decorators):
            function = decorator(function)
        return function

    return decorate


label_option = click.option(
    "-l", "--label", "labels", multiple=True, metavar="KEY=VALUE", help="Label (can be repeated)."
)
# --force for commands that ask before they remove.
force_option = click.option("-f", "--force", is_flag=True, help="Do not ask for confirmation.")
