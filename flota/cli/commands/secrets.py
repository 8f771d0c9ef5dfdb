"""`flota secret` and `flota config`: the same four commands for two kinds of objects."""

from collections.abc import Callable
from typing import Any, Literal, NamedTuple
lazy from collections.abc import Sequence

import click

from flota.cli import completion
from flota.cli.arguments.options import (
    filter_option,
    format_option,
    inspect_format_option,
    label_option,
    pretty_option,
    quiet_option,
    refused_option,
    result_format_option,
)
from flota.cli.groups import Command, Group
from flota.client import lookup
from flota.terminal.output.screen import echo
from flota.terminal.session import Session, reads, with_session
lazy from flota.cli.arguments.filters import Filters
lazy from flota.cli.batch import remove_each
lazy from flota.cli.inspection import inspect_each, uses_of
lazy from flota.cli.output.secrets import CONFIG_COLUMNS, SECRET_COLUMNS, pretty_file, print_files
lazy from flota.cli.service.scalars import read_flag
lazy from flota.specs.docker_api import responses
lazy from flota.specs.rollout.updates import is_unfinished
lazy from flota.specs.stacks.stack_records import RECORD, is_record
lazy from flota.specs.syntax.pairs import key_value
lazy from flota.specs.syntax.text_files import warning_of_mark
lazy from flota.terminal.content import read_content
lazy from flota.terminal.output.objects import print_object
lazy from flota.v1.control_pb2 import (
    CreateConfigRequest,
    CreateSecretRequest,
    ListConfigsRequest,
    ListFilters,
    ListSecretsRequest,
    ListServicesRequest,
    RemoveConfigRequest,
    RemoveSecretRequest,
)
lazy from flota.v1.objects_pb2 import Config, Secret

_FILTERS = ("id", "name", "names", "label")


class Kind(NamedTuple):
    """The differences between `flota secret` and `flota config`."""

    word: Literal["secret", "config"]
    group_help: str
    create_help: str
    list_help: str
    # Examples for create, ls, inspect and rm.
    examples: tuple[list[str], list[str], list[str], list[str]]
    # SwarmKit's size limit, which the control API enforces. Here it keeps an endless pipe from filling memory.
    too_large: int


def group(kind: Kind) -> click.Group:
    """Return the command group for secrets or for configs."""
    made = Group(kind.word, help=kind.group_help)
    for command in (_create(kind), _ls(kind), _inspect(kind), _rm(kind)):
        made.add_command(command)
    return made


def _names[F: Callable[..., Any]](kind: Kind) -> Callable[[F], F]:
    complete = completion.secrets if kind.word == "secret" else completion.configs
    return click.argument(
        "names", nargs=-1, required=True, metavar=f"{kind.word.upper()}...", shell_complete=complete
    )  # fmt: skip


async def _found(session: Session, kind: Kind, wanted: str) -> Secret | Config:
    return await (lookup.secret if kind.word == "secret" else lookup.config)(session, wanted)


def _create(kind: Kind) -> click.Command:
    @click.command("create", cls=Command, help=kind.create_help, examples=kind.examples[0])
    @label_option
    @click.option("--template-driver", metavar="DRIVER", default="", help="golang: expand Go templates in the data.")
    @refused_option("--driver", f"{kind.word}s are kept by the managers")
    @result_format_option
    @click.argument("name")
    @click.argument("file", type=click.Path(dir_okay=False, allow_dash=True))
    @with_session
    async def create(
        session: Session, name: str, file: str, labels: tuple[str, ...], template_driver: str, form: str | None
    ) -> None:
        request = CreateSecretRequest() if kind.word == "secret" else CreateConfigRequest()
        request.spec.template_driver = template_driver
        request.spec.annotations.name = name
        request.spec.annotations.labels.update(read_flag("label", key_value, text) for text in labels)
        request.spec.data = read_content(file, kind.word, kind.too_large)
        if warning := warning_of_mark(request.spec.data):
            echo(f"Warning: {file}: {warning}", err=True)
        if isinstance(request, CreateSecretRequest):
            id = (await session.control.CreateSecret(request)).secret.id
        else:
            id = (await session.control.CreateConfig(request)).config.id
        if form:
            print_object({"ID": id}, form)
        else:
            echo(id)

    return create


def _ls(kind: Kind) -> click.Command:
    @click.command("ls", cls=Command, help=kind.list_help, examples=kind.examples[1])
    @filter_option(*_FILTERS)
    @format_option
    @quiet_option()
    @reads
    async def ls(session: Session, filters: tuple[str, ...], form: str | None, quiet: bool) -> None:
        wanted = Filters(filters, _FILTERS)
        if kind.word == "secret":
            secrets = (await session.control.ListSecrets(ListSecretsRequest())).secrets
            print_files(SECRET_COLUMNS, secrets, wanted, form, quiet)
        else:
            print_files(CONFIG_COLUMNS, await _configs(session, wanted), wanted, form, quiet)

    return ls


async def _configs(session: Session, wanted: Filters) -> Sequence[Config]:
    """Return all configs. Stack history records are included only if a filter asks for them."""
    stored = (await session.control.ListConfigs(ListConfigsRequest())).configs
    configs = [each for each in stored if not is_record(each)]
    if any(label.startswith(RECORD) for label in wanted.get("label")):
        # The managers list stack revisions only if the request filters by this label.
        request = ListConfigsRequest(filters=ListFilters(labels={RECORD: ""}))
        configs += (await session.control.ListConfigs(request)).configs
    return configs


def _inspect(kind: Kind) -> click.Command:
    text = f"Show {kind.word}s as JSON in the format of Docker's API, or with --pretty as text."

    @click.command("inspect", cls=Command, help=text, examples=kind.examples[2])
    @inspect_format_option
    @pretty_option
    @_names(kind)
    @with_session
    async def inspect(session: Session, names: tuple[str, ...], form: str | None, pretty: bool) -> None:
        def shape(obj: Secret | Config) -> Any:
            return responses.secret(obj) if isinstance(obj, Secret) else responses.config(obj)

        async def find(session: Session, wanted: str) -> Secret | Config:
            return await _found(session, kind, wanted)

        async def uses(obj: Secret | Config) -> list[str]:
            return await uses_of(session, kind.word, obj.id)

        await inspect_each(session, kind.word, names, find, shape, form, pretty_file if pretty else None, uses)

    return inspect


async def _updates_that_need(session: Session, id: str) -> list[str]:
    """The names of the services whose update is leaving a version with this secret or config."""
    names = []
    for service in filter(is_unfinished, (await session.control.ListServices(ListServicesRequest())).services):
        old = service.previous_spec.task.container
        if id in (*(secret.secret_id for secret in old.secrets), *(config.config_id for config in old.configs)):
            names.append(service.spec.annotations.name)
    return names


def _rm(kind: Kind) -> click.Command:
    @click.command("rm", cls=Command, help=f"Remove {kind.word}s that nothing uses.", examples=kind.examples[3])
    @click.option(
        "-f", "--force", is_flag=True, help="Remove it even if a followed stack or the reverse proxy needs it."
    )
    @_names(kind)
    @with_session
    async def rm(session: Session, names: tuple[str, ...], force: bool) -> None:
        async def remove(wanted: str) -> None:
            id = (await _found(session, kind, wanted)).id
            if kind.word == "secret":
                await session.control.RemoveSecret(RemoveSecretRequest(secret_id=id, force=force))
            else:
                await session.control.RemoveConfig(RemoveConfigRequest(config_id=id, force=force))
            for name in await _updates_that_need(session, id):
                session.warn(
                    f"the unfinished update of service {name} cannot be rolled back without {kind.word} {wanted}"
                )

        await remove_each(session, names, remove)

    return rm


secret = group(
    Kind(
        word="secret",
        group_help="Manage secrets for services.",
        create_help="Create a secret from FILE (- is standard input).\n\n"
        "A secret is sent only to nodes whose tasks use it, and they keep it in memory.",
        list_help="List secrets.",
        examples=(
            [
                "openssl rand -base64 24 | flota secret create db-password -",
                "flota secret create --label team=shop certificate cert.pem",
            ],
            ["flota secret ls", "flota secret ls --filter label=team=shop --format '{{.Name}} {{.CreatedAt}}'"],
            ["flota secret inspect db-password", "flota secret inspect --format '{{.Spec.Name}}' db-password"],
            ["flota secret rm db-password"],
        ),
        too_large=500 << 10,
    )
)
config = group(
    Kind(
        word="config",
        group_help="Manage configuration files for services.",
        create_help="Create a config from FILE (- is standard input).\n\n"
        "It appears as a file in the containers of services that use it.",
        list_help="List configs.\n\n"
        "Configs that store stack history are shown only with --filter label=flota.stack.record.",
        examples=(
            [
                "flota config create nginx.conf ./nginx.conf",
                "printf 'level=debug' | flota config create --label team=shop settings -",
            ],
            ["flota config ls", "flota config ls --filter label=team=shop --format '{{.Name}} {{.CreatedAt}}'"],
            ["flota config inspect nginx.conf", "flota config inspect --format '{{json .Spec}}' nginx.conf"],
            ["flota config rm nginx.conf"],
        ),
        too_large=1000 << 10,
    )
)
