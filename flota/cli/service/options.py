"""The flags of `service create` and `service update`, made from the table in specs/settings/service.py."""

from collections.abc import Callable
from typing import Any

import click

from flota.cli import completion
from flota.cli.arguments.options import (
    all_of,
    detach_option,
    quiet_option,
    refused_option,
    result_format_option,
    setting_option,
    timeout_option,
)
from flota.cli.completion import one_of
from flota.specs.settings.row import Setting
from flota.specs.settings.service import ACCUMULATING, SERVICE_SETTINGS

type Decorator = Callable[[Callable[..., Any]], Callable[..., Any]]

# `create` has --NAME for these; `update` has --NAME-add and --NAME-rm.
LISTS = [each for each in SERVICE_SETTINGS if each.repeated and each not in ACCUMULATING]
# The metavar of --x-rm, where it is not the part of --x-add's metavar before the "=".
_RM = {
    "mount": "TARGET",
    "publish": "TARGET[/udp]",
    "placement_pref": "spread=KEY",
    "secret": "NAME",
    "config": "NAME",
    "device": "PATH",
}
_COMPLETERS = {
    "mode": one_of(["replicated", "global", "replicated-job", "global-job"]),
    "image": completion.images,
    "depends_on": completion.services,
    "allow_from": completion.services,
    "env_rm": completion.of_service(lambda one: (text.partition("=")[0] for text in one.spec.task.container.env)),
    "label_rm": completion.of_service(lambda one: one.spec.annotations.labels),
    "container_label_rm": completion.of_service(lambda one: one.spec.task.container.labels),
    "mount_rm": completion.of_service(lambda one: (mount.target for mount in one.spec.task.container.mounts)),
    "network": completion.networks,
    "secret": completion.secrets,
    "config": completion.configs,
    "placement_pref": one_of(["spread=node.labels.", "spread=engine.labels."]),
}


def _options(command: str) -> list[Decorator]:
    """The command's own flags, then switches, lists, and flags with one value."""
    is_update = command == "service update"
    settings = [each for each in SERVICE_SETTINGS if each.flag and each.command in ("", command)]
    settings.sort(key=lambda each: (not (each.command and each.value), bool(each.value), not each.repeated))
    options: list[Decorator] = []
    for each in settings:
        for flag in _add_and_remove(each) if is_update and each in LISTS else [each]:
            complete = _COMPLETERS.get(flag.name) or _COMPLETERS.get(each.name)
            options.append(setting_option(flag, negatable=is_update, complete=complete))
    return [
        *options,
        click.option("--no-healthcheck", is_flag=True, help="Disable the image's health check."),
        click.option("--isolation", help="Accepted for compatibility; has no effect on Linux."),
        click.option("--with-registry-auth", is_flag=True, help="Send your registry credentials to the workers."),
        click.option(
            "--no-resolve-image",
            is_flag=True,
            help="Keep the tag: do not resolve it to a digest at the registry.",
        ),
        refused_option("--credential-spec", "only Windows has it"),
        quiet_option("Do not show progress."),
        detach_option,
        timeout_option,
        result_format_option,
    ]


def _add_and_remove(setting: Setting) -> list[Setting]:
    removed = _RM.get(setting.name, setting.value.partition("=")[0])
    return [
        setting._replace(flag=f"{setting.long_flag}-add", help=f"Add: {setting.help}"),
        setting._replace(flag=f"{setting.long_flag}-rm", value=removed, help="Remove."),
    ]


def create_options(function: Callable[..., Any]) -> Callable[..., Any]:
    """All flags of `service create`."""
    env_file = click.option(
        "--env-file", multiple=True, type=click.File("rb"), help="Read environment variables from a file."
    )
    name, mode, *others = _options("service create")
    return all_of(name, mode, env_file, *others)(function)


def update_options(function: Callable[..., Any]) -> Callable[..., Any]:
    """All flags of `service update`."""
    image, arguments, *others = _options("service update")
    force = click.option("--force", is_flag=True, help="Replace all tasks even if nothing changed.")
    renew = click.option(
        "--renew-anon-volumes", is_flag=True, help="Start on new, empty implicit volumes. The former ones stay."
    )
    rollback = click.option("--rollback", is_flag=True, help="Roll back to the previous spec.")
    dry_run = click.option("--dry-run", is_flag=True, help="Check and show the changes without making them.")
    return all_of(image, arguments, force, renew, rollback, dry_run, *others)(function)
