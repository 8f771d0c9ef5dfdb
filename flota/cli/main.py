"""The `flota` command: its subcommands and error handling.

Everything else is imported when its command is named (groups.py).
"""

import os
import sys
import time
from typing import NamedTuple

import click

from flota.cli import completion
from flota.cli.arguments.variables import COMPLETE_VARIABLE
from flota.cli.groups import INVOKED, Group, Lazy
from flota.client.connection.addresses import DEFAULT_HOST
from flota.terminal.failures import discard_output, report
from flota.terminal.output import repeats
from flota.terminal.output.closed_streams import ignoring_closed_pipes, open_missing_streams
from flota.terminal.output.screen import guarded
lazy from flota.base.own_version import release


class Settings(NamedTuple):
    """Settings common to all commands."""

    # -H and --context as typed. client.targets resolves them to an address.
    host: str = ""
    context: str = ""
    # "stale", or empty for linearizable reads.
    consistency: str = ""
    # When the command began, by time.monotonic.
    began_at: float | None = None


def _command(name: str, help: str, module: str | None = None) -> tuple[str, Lazy]:
    return name, Lazy(f"flota.cli.commands.{module or name}", name, help)


COMMANDS = dict(
    [
        _command("status", "Show the swarm on one screen, and what needs attention"),
        _command("problem", "List past problems, and acknowledge current ones"),
        _command("service", "Manage services: containers that the swarm keeps running"),
        _command("stack", "Manage stacks: applications deployed from Compose files"),
        _command("node", "Manage nodes, the machines of the swarm"),
        _command("swarm", "Create, join, leave and configure a swarm"),
        _command("network", "Manage networks between containers on all nodes"),
        _command("route", "Show the routes of the reverse proxy"),
        _command("secret", "Manage secrets for services", "secrets"),
        _command("config", "Manage configuration files for services", "secrets"),
        _command("task", "Inspect tasks, their logs and processes"),
        ("exec", Lazy("flota.cli.commands.exec", "exec_command", "Run a command in a task's container")),
        _command("run", "Run a command once in a new task of a service"),
        _command("debug", "Run a debug container in a task's namespaces"),
        _command("cp", "Copy files from or to a task"),
        _command("forward", "Forward local ports to a task"),
        _command("logs", "Show the logs of a service, a stack or a task"),
        _command("volume", "Manage volumes on the nodes"),
        _command("attach", "Attach the terminal to a task's main process"),
        _command("stats", "Show the resource usage of tasks, live"),
        _command("dashboard", "Open the dashboard in a browser"),
        _command("monitoring", "Monitor the swarm with Prometheus and Grafana"),
        _command("notify", "Send notifications of problems to chat, mail or a webhook"),
        _command("image", "Manage images on this node"),
        _command("system", "Show the disk usage of nodes", "system_df"),
        _command("backup", "Back up the swarm's state, or restore it"),
        _command("recover", "Recover a lost swarm, with its volumes, from a backup target"),
        _command("upgrade", "Upgrade all nodes, one after the other"),
        _command("context", "Manage contexts: saved connections to swarms"),
        _command("whoami", "Show who you are to the swarm, and what you may do"),
        _command("user", "Manage users, who have roles and certificates"),
        _command("audit", "Show the audit log: who changed what"),
        _command("login", "Log in to a registry"),
        _command("logout", "Log out from a registry", "login"),
        _command("simulate", "Simulate services on a cluster of any size"),
        _command("migrate", "Copy services from a Docker swarm"),
        _command("lab", "Run a whole swarm on this machine, for tests"),
        _command("setup", "Make this machine a swarm, or remove flota from it"),
        _command("daemon", "Run the daemon"),
        _command("info", "Show this node and its swarm", "system"),
        _command("events", "Show events of the swarm, live"),
        _command("doctor", "Check this machine and its node for problems"),
        _command("version", "Show the versions of the command and of the daemon", "system"),
        _command("completion", "Print the completion for bash, zsh or fish"),
    ]
)


@click.group(
    cls=Group,
    lazy=COMMANDS,
    hidden_lazy={"dial-stdio": Lazy("flota.cli.commands.dial_stdio", "dial_stdio", "")},
    context_settings={"help_option_names": ["-h", "--help"]},
    no_args_is_help=False,
    invoke_without_command=True,
)
@click.option(
    "-H",
    "--host",
    metavar="ADDRESS",
    help=f"The daemon to talk to, or tcp:// or ssh:// managers (FLOTA_HOST; default {DEFAULT_HOST}).",
)
@click.option(
    "-c",
    "--context",
    metavar="NAME",
    help="The context to use (FLOTA_CONTEXT; flota context use).",
    shell_complete=completion.contexts,
)
@click.option(
    "--consistency",
    type=click.Choice(["linearizable", "stale"]),
    help="stale: this manager answers from its own state, which may be old, without asking the leader.",
)
@click.option("-v", "--version", is_flag=True, help="Print this command's version.")
@click.pass_context
def root(ctx: click.Context, host: str | None, context: str | None, consistency: str | None, version: bool) -> None:
    """Run containers on a cluster of machines, with Docker Swarm's commands."""
    if context == "":
        raise click.BadParameter("a name is needed", param_hint="--context")
    began_at = ctx.ensure_object(Settings).began_at
    ctx.obj = Settings(host or "", context or "", "stale" if consistency == "stale" else "", began_at)
    if version:
        click.echo(f"flota version {release()}")
    elif ctx.invoked_subcommand is None:
        click.echo(ctx.get_help())


def main(argv: list[str] | None = None, began_at: float | None = None) -> int:
    """Run a command line (default: the process's); return the exit status."""
    open_missing_streams()
    repeats.forget()
    with guarded():
        return _run(sys.argv[1:] if argv is None else argv, Settings(began_at=began_at or time.monotonic()))


def _run(argv: list[str], settings: Settings) -> int:
    ctx = None
    try:
        if os.environ.get(COMPLETE_VARIABLE):
            root.main(prog_name="flota")
        # Avoid root.main: it prints click's messages for interrupts and closed pipes.
        with root.make_context("flota", list(argv), obj=settings) as ctx:
            root.invoke(ctx)
        sys.stdout.flush()
    except BrokenPipeError:
        discard_output()
        return 0
    except click.exceptions.NoArgsIsHelpError as error:
        click.echo(error.ctx.get_help())
        return 0
    except (Exception, KeyboardInterrupt, click.exceptions.Exit) as error:  # noqa: BLE001 - reported to the user
        with ignoring_closed_pipes():
            return report(error, argv, ctx.meta.get(INVOKED, "") if ctx else "")
    return 0


if __name__ == "__main__":
    sys.exit(main())
