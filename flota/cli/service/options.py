"""The flags of `service create` and `service update`, declared once for both."""

from __future__ import annotations

from collections.abc import Callable, Sequence
from typing import Any

import click

from flota.cli import completion
from flota.cli.arguments.options import (
    detach_option,
    quiet_option,
    refused_option,
    result_format_option,
    timeout_option,
)
from flota.cli.completion import one_of
from flota.specs import settings
from flota.specs.rollout import settings as release_settings
from flota.specs.settings import Setting

Decorator = Callable[[Callable[..., Any]], Callable[..., Any]]

_PHASES = {"update": "an update", "rollback": "a rollback"}
_TYPES = {"INTEGER": int, "FLOAT": float}

# Of the service itself; those of its containers are in specs/settings.py.
_SERVICE_VALUES = (
    Setting("", "--replicas", "INTEGER", "Number of tasks."),
    Setting("", "--max-concurrent", "INTEGER", "Number of a job's tasks that run at the same time."),
    Setting("schedule.cron", "--schedule", "CRON",
        "Run a job at these times, such as '0 3 * * *' or @hourly, and not when it is deployed ('' = no schedule)."),
    Setting("schedule.time_zone", "--time-zone", "ZONE", "Time zone of the schedule, such as Europe/Madrid (UTC)."),
    Setting("schedule.overlap", "--overlap", "skip|queue|replace",
        "What happens to a scheduled run while the one before is still going (skip)."),
    Setting("schedule.time_limit", "--time-limit", "DURATION", "Stop a scheduled run after so long (0 = never)."),
    Setting("schedule.catch_up", "--catch-up", "DURATION", "How late a scheduled run may start after an outage (1h)."),
    Setting("muted", "--notify", "on|off", "Whether notifiers are told of the service's trouble (on)."),
    Setting("task.placement.max_replicas", "--replicas-max-per-node", "INTEGER",
        "Maximum number of tasks per node (0 = no limit)."),
    Setting("task.restart.condition", "--restart-condition", "none|on-failure|any",
        "When to replace a task that has ended (any)."),
    Setting("task.restart.delay", "--restart-delay", "DURATION", "Delay before a task is replaced (5s)."),
    Setting("task.restart.max_attempts", "--restart-max-attempts", "INTEGER",
        "Maximum number of restarts (0 = no limit)."),
    Setting("task.restart.window", "--restart-window", "DURATION",
        "Time window in which restarts are counted (0 = all)."),
    Setting("", "--health-cmd", "COMMAND", "Command that checks the container's health."),
    Setting("", "--health-interval", "DURATION", "Time between health checks (30s)."),
    Setting("", "--health-timeout", "DURATION", "Time limit of one health check (30s)."),
    Setting("", "--health-retries", "INTEGER", "Consecutive failures after which the container is unhealthy (3)."),
    Setting("", "--health-start-period", "DURATION", "Time after the start in which failures do not count."),
    Setting("", "--health-start-interval", "DURATION", "Time between health checks in the start period (5s)."),
    Setting("", "--health-action", "restart|unready",
        "restart: replace an unhealthy task; unready: keep it running without traffic (restart)."),
    Setting("rebalance", "--rebalance", "off|on-join|always",
        "When to move running tasks to emptier nodes (default: the swarm's setting)."),
    Setting("lost_after", "--lost-after", "DURATION|never",
        "How long a node is silent before its tasks get stand-ins (default: the swarm's setting)."),
    Setting("task.placement.strategy", "--strategy", "spread|binpack",
        "Prefer the emptiest or the fullest nodes (default: the swarm's setting)."),
    Setting("", "--follow-image-every", "DURATION", "Time between looks at the tag; it implies --follow-image (5m)."),
    Setting("", "--port", "INTEGER", "Container port of routes that do not name one (80)."),
    Setting("sleep_after", "--sleep-after", "DURATION",
        "Stop the tasks after so long without a request; the next one starts them (never)."),
    Setting("endpoint.mode", "--endpoint-mode", "vip|dnsrr",
        "Resolve the service's name to one virtual address or to all tasks' (vip)."),
    Setting("balance", "--balance", "in-turn|sticky|same-node",
        "Send connections to tasks in turn, each client to the same task, or to tasks on the client's node (in-turn)."),
    Setting("task.log_driver.name", "--log-driver", "NAME", "Log driver of the tasks."),
    Setting("", "--isolation", "TEXT", "Accepted for compatibility; has no effect on Linux."),
)  # fmt: skip


def _phase_values(phase: str, words: str) -> tuple[Setting, ...]:
    actions = "pause|continue|rollback" if phase == "update" else "pause|continue"
    return (
        Setting(f"{phase}.parallelism", f"--{phase}-parallelism", "INTEGER",
            f"Tasks that {words} replaces at the same time (1; 0 = all)."),
        Setting(f"{phase}.delay", f"--{phase}-delay", "DURATION", "Delay between groups of tasks (0s)."),
        Setting(f"{phase}.failure_action", f"--{phase}-failure-action", actions, f"Action when {words} fails (pause)."),
        Setting(f"{phase}.monitor", f"--{phase}-monitor", "DURATION",
            "How long a new task is watched for failure (5s)."),
        Setting(f"{phase}.deadline", f"--{phase}-deadline", "DURATION",
            "Time in which a new task must find a node and start (10m plus the health start period; 0 = no limit)."),
        Setting(f"{phase}.max_failure_ratio", f"--{phase}-max-failure-ratio", "FLOAT",
            f"Share of tasks that may fail before {words} does (0)."),
        Setting(f"{phase}.order", f"--{phase}-order", "stop-first|start-first",
            "Stop the old task first, or start the new one first (stop-first)."),
    )  # fmt: skip


# The same in create and update.
VALUES = (*settings.VALUES, *_SERVICE_VALUES, *(each for phase in _PHASES.items() for each in _phase_values(*phase)))

# Of one of the two commands.
_NAME = Setting("annotations.name", "--name", "NAME", "Name of the service (default: generated).")
_IMAGE = Setting("task.container.image", "--image", "IMAGE", "The image to run.")
OWN_VALUES = (_NAME, _IMAGE, settings.ARGS)
_ACCESS_LOG = Setting("", "--access-log", "", "Log requests through routes, for `service logs --access`.")
_FOLLOW_IMAGE = Setting("", "--follow-image", "", "Update the service when its image's tag gets a new digest.")
_MAINTENANCE = Setting("", "--maintenance", "", "Answer requests through routes with status 503.")

# Create has --x, update --x-add and --x-rm.
LISTS = (
    Setting("", "-l --label", "KEY=VALUE", "Label of the service."),
    Setting("", "--container-label", "KEY=VALUE", "Label of the containers."),
    Setting("", "-e --env", "KEY=VALUE", "Environment variable; KEY alone takes its value from this shell."),
    Setting("", "--backup", "PLAN",
        "Back up a volume: to=TARGET,schedule=CRON,keep-daily=N,before=COMMAND,path=PATH, …; named by TARGET[:PATH]."),
    Setting("", "--constraint", "EXPRESSION",
        "node.role==manager, node.labels.disk!=hdd, service.NAME==same-node|other-node, …"),
    Setting("", "--depends-on", "SERVICE[:CONDITION]",
        "Wait for a service to be started, healthy (default) or completed."),
    Setting("", "--placement-pref", "spread=KEY", "Spread tasks over the values of a label."),
    Setting("", "--network", "NETWORK", "NAME, or name=NAME,alias=ALIAS."),
    Setting("", "-p --publish", "PORT",
        "PUBLISHED:TARGET[/udp], or published=,target=,protocol=,mode=ingress|host,host-ip=,interface=,"
        "proxy-protocol=v1|v2."),
    Setting("", "--route", "HOST[/PATH]",
        "Route HTTP(S) requests for a host and path to the service; also …,port=8080,strip-path."),
    *settings.LISTS,
    Setting("", "--generic-resource", "KIND=COUNT", "Reserve a generic resource, such as gpu=2."),
)  # fmt: skip
# What --x-rm takes, unless it is the part of --x-add before the "=".
_RM = {
    "mount": "TARGET",
    "publish": "TARGET[/udp]",
    "placement_pref": "spread=KEY",
    "secret": "NAME",
    "config": "NAME",
    "device": "PATH",
}
_COMPLETERS = {
    "network": completion.networks,
    "secret": completion.secrets,
    "config": completion.configs,
    "placement_pref": one_of(["spread=node.labels.", "spread=engine.labels."]),
}


def _value(setting: Setting) -> Decorator:
    choices = one_of(setting.value.split("|")) if "|" in setting.value and setting.value.islower() else None
    return click.option(
        *setting.flag.split(),
        type=_TYPES.get(setting.value),
        metavar=setting.value,
        help=setting.help,
        shell_complete=choices,
    )


def _stack(decorators: Sequence[Decorator]) -> Decorator:
    def decorate(function: Callable[..., Any]) -> Callable[..., Any]:
        for decorator in reversed(decorators):
            function = decorator(function)
        return function

    return decorate


def _common() -> list[Decorator]:
    return [
        *map(_value, (*VALUES, *release_settings.SETTINGS)),
        click.option("--cap-add", multiple=True, metavar="CAPABILITY", help="Capability to add."),
        click.option("--cap-drop", multiple=True, metavar="CAPABILITY", help="Capability to drop."),
        click.option("--log-opt", multiple=True, metavar="KEY=VALUE", help="Option of the log driver."),
        click.option("--no-healthcheck", is_flag=True, help="Disable the image's health check."),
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


def _switch(setting: Setting, *, both: bool) -> Decorator:
    """An option without a value; with `both`, --no-NAME (or, for --no-NAME, --NAME) switches it off."""
    *short, name = setting.flag.split()
    off = f"--{name.removeprefix('--no-')}" if name.startswith("--no-") else f"--no-{name.removeprefix('--')}"
    names = [*short, f"{name}/{off}" if both else name]
    return click.option(*names, is_flag=True, default=None, help=setting.help)


def create_options(function: Callable[..., Any]) -> Callable[..., Any]:
    """All flags of `service create`."""
    own: list[Decorator] = [
        _value(_NAME),
        click.option(
            "--mode",
            metavar="MODE",
            help="replicated (default), global, replicated-job or global-job.",
            shell_complete=one_of(["replicated", "global", "replicated-job", "global-job"]),
        ),
        click.option(
            "--env-file", multiple=True, type=click.File("rb"), help="Read environment variables from a file."
        ),
        *(_switch(each, both=False) for each in (*settings.SWITCHES, _FOLLOW_IMAGE, _ACCESS_LOG)),
    ]
    lists: list[Decorator] = [
        click.option(
            *each.flag.split(),
            multiple=True,
            metavar=each.value,
            help=each.help,
            shell_complete=_COMPLETERS.get(each.name),
        )
        for each in LISTS
    ]
    return _stack([*own, *lists, *_common()])(function)


def update_options(function: Callable[..., Any]) -> Callable[..., Any]:
    """All flags of `service update`."""
    own: list[Decorator] = [
        _value(_IMAGE),
        _value(settings.ARGS),
        click.option("--force", is_flag=True, help="Replace all tasks even if nothing changed."),
        click.option("--rollback", is_flag=True, help="Go back to the previous spec."),
        *(_switch(each, both=True) for each in (*settings.SWITCHES, _FOLLOW_IMAGE, _ACCESS_LOG, _MAINTENANCE)),
    ]
    lists: list[Decorator] = []
    for each in LISTS:
        name, completer = each.flag.split()[-1], _COMPLETERS.get(each.name)
        gone = _RM.get(each.name, each.value.partition("=")[0])
        lists += [
            click.option(
                f"{name}-add", multiple=True, metavar=each.value, help=f"Add: {each.help}", shell_complete=completer
            ),
            click.option(f"{name}-rm", multiple=True, metavar=gone, help="Remove.", shell_complete=completer),
        ]
    return _stack([*own, *lists, *_common()])(function)
